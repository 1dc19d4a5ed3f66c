"""LISTEN/NOTIFY wakes an idle fan-out, and no event is missed without it.

Producers notify only while a worker's notify request is set (``is_marked``).
"""

from collections.abc import Callable, Iterator
from typing import Any

import psycopg
import pytest
from psycopg import Connection, IsolationLevel

from conftest import MakeSettings
from fencepost.encryption.keyring import Keyring
from fencepost.errors import DatabaseUnavailableError
from fencepost.store.installation.migration import migrate
from fencepost.store.sending import fanout
from fencepost.worker.loop import ReconnectingDbConnection
from fencepost.worker.sending.fanout import (
    BUSY_POLL_SECONDS,
    CONTENDED_NOTIFY_PAUSE_SECONDS,
    MAX_BURST_EVENTS_BEFORE_POLLING,
    NOTIFY_REQUEST_TTL_SECONDS,
    NOTIFY_TEST_INTERVAL_SECONDS,
    POLL_WHILE_LISTENING_SECONDS,
    POLL_WITHOUT_LISTEN_SECONDS,
    FanOutStep,
    NotifyListener,
    OutboxPollScheduler,
)
from fencepost.worker.worker import Worker
from support.factories import subscribe
from support.fan_outs import lock_all_buckets
from support.receiver import Receiver
from support.waiting import eventually
from support.workers import WorkerThread

Connect = Callable[..., Connection[Any]]


@pytest.fixture
def connect(superuser_url: str) -> Iterator[Connect]:
    """Make connections in autocommit, which are closed at the end."""
    made: list[Connection[Any]] = []

    def make(**more: Any) -> Connection[Any]:
        made.append(psycopg.connect(superuser_url, autocommit=True, **more))
        return made[-1]

    yield make
    for one in made:
        one.close()


@pytest.fixture
def db(connect: Connect) -> Connection[Any]:
    return connect()


@pytest.fixture
def listener(connect: Connect) -> Connection[Any]:
    """A connection that listens for notifications throughout the test."""
    conn = connect()
    fanout.listen_for_notifications(conn)
    return conn


@pytest.fixture
def links(db_url: str) -> Iterator[Callable[[str], ReconnectingDbConnection]]:
    made: list[ReconnectingDbConnection] = []

    def make(name: str) -> ReconnectingDbConnection:
        made.append(ReconnectingDbConnection(db_url, name=name))
        return made[-1]

    yield make
    for link in made:
        link.close()


class Sleeper:
    """A worker's fan-out, reduced to polling the outbox and deciding how long to wait."""

    def __init__(self, conn: Connection[Any]) -> None:
        self._conn = conn
        self.now, self.hears = 100.0, True
        self._idle_wait = OutboxPollScheduler(
            is_listening=lambda: self.hears, clock=lambda: self.now
        )

    def look(self) -> float | None:
        """Poll once. Return None if events wait, otherwise the seconds until the next poll."""
        seen = fanout.poll_outbox(self._conn)
        if not seen.is_waiting:
            return self._idle_wait.wait_seconds_when_idle(self._conn, seen)
        self._idle_wait.tell_producers_not_to_notify(self._conn, seen)
        return None

    def fall_asleep(self) -> None:
        assert self.look() == 0
        assert self.look() == POLL_WHILE_LISTENING_SECONDS


@pytest.fixture
def sleeper(connect: Connect) -> Sleeper:
    return Sleeper(connect())


def publish(db: Connection[Any]) -> None:
    db.execute("SELECT webhook_publish('a.b', '{}')")


def rings(listener: Connection[Any]) -> int:
    return len(list(listener.notifies(timeout=0.3)))


def empty(db: Connection[Any]) -> None:
    db.execute("DELETE FROM webhook_tenant_outbox")


# When producers notify


@pytest.mark.slow
def test_producer_notifies_only_on_commit_and_when_requested(
    db: Connection[Any], listener: Connection[Any]
) -> None:
    publish(db)
    assert rings(listener) == 0
    fanout.ask_producers_to_notify(db, seconds=60)
    publish(db)
    assert rings(listener) == 1
    with db.transaction(force_rollback=True):
        publish(db)
    assert rings(listener) == 0
    fanout.ask_producers_not_to_notify(db)
    publish(db)
    assert rings(listener) == 0


def test_tenant_event_notifies_on_the_shared_channel(db, listener):
    fanout.ask_producers_to_notify(db, seconds=60)
    db.execute("SELECT webhook_publish('a.b', '{}', tenant => 'acme')")
    assert list(listener.notifies(timeout=30, stop_after=1))
    assert fanout.poll_outbox(db).is_waiting


def test_expired_notify_request_causes_no_notification(
    db: Connection[Any], listener: Connection[Any]
) -> None:
    fanout.ask_producers_to_notify(db, seconds=-1)
    publish(db)
    assert rings(listener) == 0


@pytest.mark.slow
def test_schema_with_the_longest_name_has_its_own_channel(
    db_url: str, connect: Connect, db: Connection[Any]
) -> None:
    schema = "s" * 63
    migrate(db_url, schema)
    place = {"options": f"-c search_path={schema}"}
    listener, producer = connect(**place), connect(**place)
    fanout.listen_for_notifications(listener)
    fanout.ask_producers_to_notify(producer, seconds=60)
    publish(producer)
    assert rings(listener) == 1
    publish(db)  # the default schema has another channel
    assert rings(listener) == 0


# Races between a producer's commit and a worker's notify request


def test_insert_before_the_notify_request_is_found_by_polling(
    sleeper: Sleeper, connect: Connect, listener: Connection[Any]
) -> None:
    producer = connect()
    with producer.transaction():
        publish(producer)  # no notify request yet, so this sends no notification
        assert sleeper.look() == 0  # sets the notify request
        pauses = [sleeper.look() for _ in range(4)]
        assert pauses == pytest.approx([0.002, 0.004, 0.008, 0.016])
    assert rings(listener) == 0
    assert sleeper.look() is None


def test_fast_polling_ends_when_the_earlier_insert_rolls_back(
    sleeper: Sleeper, connect: Connect
) -> None:
    producer = connect()
    with producer.transaction(force_rollback=True):
        publish(producer)
        assert sleeper.look() == 0
        assert sleeper.look() != POLL_WHILE_LISTENING_SECONDS
    assert sleeper.look() == POLL_WHILE_LISTENING_SECONDS


def test_fast_polling_covers_transactions_newer_than_the_snapshot(
    sleeper: Sleeper, connect: Connect
) -> None:
    """A snapshot omits ids above the last completed one, so the request's own id is the bound."""
    first, second = connect(), connect()
    with first.transaction():
        publish(first)
        with second.transaction():
            publish(second)
            assert sleeper.look() == 0
            assert sleeper.look() != POLL_WHILE_LISTENING_SECONDS
        assert sleeper.look() is None


@pytest.mark.parametrize("level", [IsolationLevel.REPEATABLE_READ, IsolationLevel.SERIALIZABLE])
def test_producer_with_an_old_snapshot_sees_the_notify_request(
    level: IsolationLevel, sleeper: Sleeper, connect: Connect, listener: Connection[Any]
) -> None:
    producer = connect()
    producer.isolation_level = level
    with producer.transaction():
        producer.execute("SELECT count(*) FROM webhook_events")  # takes a snapshot, but no xid
        sleeper.fall_asleep()
        publish(producer)
    assert rings(listener) == 1
    assert sleeper.look() is None


def test_insert_after_the_notify_request_notifies_on_a_late_commit(
    sleeper: Sleeper, connect: Connect, listener: Connection[Any]
) -> None:
    producer = connect()
    assert sleeper.look() == 0
    with producer.transaction():
        publish(producer)
        assert sleeper.look() == POLL_WHILE_LISTENING_SECONDS  # no fast polling is needed
    assert rings(listener) == 1
    assert sleeper.look() is None


@pytest.mark.slow
def test_worker_that_cleared_the_notify_request_finds_the_next_insert(
    sleeper: Sleeper, db: Connection[Any], connect: Connect, listener: Connection[Any]
) -> None:
    other, producer = Sleeper(connect()), connect()
    sleeper.fall_asleep()
    other.fall_asleep()
    publish(db)
    assert other.look() is None  # clears the notify request
    empty(db)
    with producer.transaction():
        publish(producer)
        assert sleeper.look() == POLL_WHILE_LISTENING_SECONDS  # stays idle
        assert other.look() == 0
        assert other.look() != POLL_WHILE_LISTENING_SECONDS
    assert rings(listener) == 1  # for the first event, none for the second
    assert other.look() is None


def test_open_read_only_transaction_causes_no_fast_polling(
    sleeper: Sleeper, connect: Connect
) -> None:
    reader = connect()
    with reader.transaction():
        reader.execute("SELECT count(*) FROM webhook_events")
        sleeper.fall_asleep()


def test_polling_backs_off_during_a_long_transaction(
    sleeper: Sleeper, db: Connection[Any], connect: Connect, listener: Connection[Any]
) -> None:
    long = connect()
    with long.transaction():
        long.execute("SELECT pg_current_xact_id()")
        assert sleeper.look() == 0
        assert [sleeper.look() for _ in range(100)][-1] == POLL_WHILE_LISTENING_SECONDS
        db.execute("SELECT setval('webhook_asleep_until', 0)")
        sleeper.now += POLL_WHILE_LISTENING_SECONDS
        sleeper.look()  # renews the notify request
        publish(db)
        assert rings(listener) == 1


# FanOutStep and NotifyListener


def test_fan_out_requests_notifications_only_when_listening_and_not_busy(
    db: Connection[Any], links: Callable[[str], ReconnectingDbConnection], keyring: Keyring
) -> None:
    hears, now = [False], [100]
    link = links("fanout")
    step = FanOutStep(
        link,
        keyring=keyring,
        worker_id="w",
        on_new=lambda: None,
        idle_wait=OutboxPollScheduler(is_listening=lambda: hears[0], clock=lambda: now[0]),
    )
    assert step() == POLL_WITHOUT_LISTEN_SECONDS
    assert not fanout.poll_outbox(db).is_marked
    hears[0] = True
    assert step() == 0
    assert step() == POLL_WHILE_LISTENING_SECONDS
    assert fanout.poll_outbox(db).is_marked
    publish(db)
    assert step() == POLL_WHILE_LISTENING_SECONDS  # few events: producers go on notifying
    assert fanout.poll_outbox(db).is_marked
    for _ in range(MAX_BURST_EVENTS_BEFORE_POLLING):
        publish(db)
    assert step() == BUSY_POLL_SECONDS
    assert step() == BUSY_POLL_SECONDS
    now[0] += 1
    assert not fanout.poll_outbox(db).is_marked
    assert not fanout.poll_outbox(db).is_waiting
    assert step() == 0
    assert step() == POLL_WHILE_LISTENING_SECONDS
    # A server crash loses the notify request and the connection.
    fanout.ask_producers_not_to_notify(db)
    link.close()
    assert step() == 0
    assert fanout.poll_outbox(db).is_marked


def test_worker_without_the_fan_out_lock_keeps_the_notify_request(
    db: Connection[Any],
    connect: Connect,
    links: Callable[[str], ReconnectingDbConnection],
    keyring: Keyring,
) -> None:
    step = FanOutStep(
        links("fanout"),
        keyring=keyring,
        worker_id="w",
        on_new=lambda: None,
        idle_wait=OutboxPollScheduler(is_listening=lambda: True, clock=lambda: 100),
    )
    step()
    publish(db)
    other = connect()
    with other.transaction():
        lock_all_buckets(other)
        assert step() == POLL_WITHOUT_LISTEN_SECONDS
        assert fanout.poll_outbox(db).is_marked


def test_notify_counts_as_working_while_test_notifications_arrive(
    db: Connection[Any], links: Callable[[str], ReconnectingDbConnection]
) -> None:
    now, rung = [0.0], []
    bell = NotifyListener(
        links("bell"), links("ringer"), on_notify=lambda: rung.append(1), clock=lambda: now[0]
    )
    assert not bell.is_notify_working
    assert (
        bell.wait_for_notification(3600) == 0
    )  # starts listening, and polls once for earlier events
    eventually(lambda: bell.wait_for_notification(0) == 0 and bell.is_notify_working)
    assert rung == []
    now[0] = 3 * NOTIFY_TEST_INTERVAL_SECONDS
    assert not bell.is_notify_working
    fanout.ask_producers_to_notify(db, seconds=NOTIFY_REQUEST_TTL_SECONDS)
    publish(db)
    eventually(
        lambda: bell.wait_for_notification(0) == 0 and rung == [1] and bell.is_notify_working
    )


def test_notification_received_during_a_query_ends_the_next_wait(db, links):
    link, rung = links("fanout"), []
    bell = NotifyListener(link, links("ringer"), on_notify=lambda: rung.append(1), clock=lambda: 0)
    eventually(lambda: bell.wait_for_notification(0) == 0 and bell.is_notify_working)
    fanout.ask_producers_to_notify(db, seconds=600)
    publish(db)
    with link.borrow() as conn:
        eventually(lambda: fanout.poll_outbox(conn) and rung)
    assert bell.wait_for_notification(3600) == 0
    assert bell.wait_for_notification(7, is_wanted=False) == 7
    with link.borrow() as conn:
        assert conn.execute("SELECT pg_listening_channels()").fetchall() == []
    assert bell.wait_for_notification(3600) == 0  # it may have missed a notification


def test_losing_the_fan_out_lock_pauses_notifications_temporarily(db):
    now = [0.0]
    idle_wait = OutboxPollScheduler(is_listening=lambda: True, clock=lambda: now[0])
    idle_wait.defer_to_lock_holder()
    wanted = [idle_wait.wants_notifications]
    now[0] += CONTENDED_NOTIFY_PAUSE_SECONDS
    wanted.append(idle_wait.wants_notifications)
    idle_wait.defer_to_lock_holder()
    idle_wait.wait_seconds_after_batch(db, fanout.poll_outbox(db), events=1, newest=1)
    assert [*wanted, idle_wait.wants_notifications] == [False, True, True]


@pytest.mark.parametrize(("published", "is_notified"), [(1, True), (10, False)])
def test_event_rate_includes_events_fanned_out_by_other_workers(db, published, is_notified):
    now, seen = [0.0], fanout.poll_outbox(db)
    idle_wait = OutboxPollScheduler(is_listening=lambda: True, clock=lambda: now[0])
    for n in range(1, 100):
        now[0] += 0.01
        idle_wait.wait_seconds_after_batch(db, seen, events=1, newest=n * published)
    assert idle_wait.wants_notifications == is_notified


def test_listener_polls_and_reconnects_after_losing_its_connection(
    db: Connection[Any], links: Callable[[str], ReconnectingDbConnection]
) -> None:
    link = links("bell")
    bell = NotifyListener(link, links("ringer"), on_notify=lambda: None, clock=lambda: 0.0)
    eventually(lambda: bell.wait_for_notification(0) == 0 and bell.is_notify_working)
    with link.borrow() as listening:
        db.execute("SELECT pg_terminate_backend(%s, 30000)", (listening.info.backend_pid,))
    with pytest.raises(DatabaseUnavailableError):
        eventually(lambda: bell.wait_for_notification(3600))
    assert not bell.is_notify_working
    assert bell.wait_for_notification(3600) == 0
    eventually(lambda: bell.wait_for_notification(0) == 0 and bell.is_notify_working)


def test_notify_counts_as_broken_when_no_test_notification_arrives(
    links: Callable[[str], ReconnectingDbConnection], conn: Connection[Any]
) -> None:
    elsewhere = ReconnectingDbConnection(
        conn.info.dsn, name="ringer"
    )  # another database, so its notifications never arrive
    bell = NotifyListener(links("bell"), elsewhere, on_notify=lambda: None, clock=lambda: 0.0)
    bell.wait_for_notification(0)
    bell.wait_for_notification(0.3)
    assert not bell.is_notify_working
    elsewhere.close()


@pytest.mark.slow
def test_worker_with_doorbell_off_delivers_without_listen_or_notify(
    db: Connection[Any],
    db_url: str,
    settings: MakeSettings,
    endpoint_keyring: Keyring,
) -> None:
    with Receiver() as receiver, WorkerThread(Worker(settings(db_url, doorbell=False))):
        subscribe(db, endpoint_keyring, receiver.url)
        publish(db)
        eventually(lambda: len(receiver.requests) == 1)
        assert not fanout.poll_outbox(db).is_marked
        publish(db)
        eventually(lambda: len(receiver.requests) == 2)
        assert not fanout.poll_outbox(db).is_marked
        assert db.execute(
            "SELECT count(*) FROM pg_stat_activity"
            " WHERE datname = current_database() AND query ~ '^LISTEN|pg_[n]otify'"
        ).fetchone() == (0,)

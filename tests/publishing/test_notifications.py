"""The doorbell rings for who sleeps, and for nobody else; nothing depends on it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import psycopg
import pytest
from psycopg import Connection, IsolationLevel

from conftest import MakeSettings
from fencepost.encryption.keyring import Keyring
from fencepost.errors import DatabaseUnavailableError
from fencepost.store.schema import migrate
from fencepost.store.sending import fanout
from fencepost.worker.fanout import (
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
from fencepost.worker.loop import ReconnectingDbConnection
from fencepost.worker.worker import Worker
from support.factories import subscribe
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
def ear(connect: Connect) -> Connection[Any]:
    """It listens all the time, as the bell's connection does."""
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
    """A worker's fan-out, reduced to how it looks and sleeps."""

    def __init__(self, conn: Connection[Any]) -> None:
        self._conn = conn
        self.now, self.hears = 100.0, True
        self._idle_wait = OutboxPollScheduler(
            is_listening=lambda: self.hears, clock=lambda: self.now
        )

    def look(self) -> float | None:
        """Look once: None, something was there, or the seconds until the next look."""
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


def rings(ear: Connection[Any]) -> int:
    return len(list(ear.notifies(timeout=0.3)))


def empty(db: Connection[Any]) -> None:
    db.execute("DELETE FROM webhook_outbox")


# who rings


@pytest.mark.slow
def test_it_rings_only_while_somebody_sleeps(db: Connection[Any], ear: Connection[Any]) -> None:
    publish(db)
    assert rings(ear) == 0
    fanout.ask_producers_to_notify(db, seconds=60)
    publish(db)
    assert rings(ear) == 1
    with db.transaction(force_rollback=True):
        publish(db)
    assert rings(ear) == 0
    fanout.ask_producers_not_to_notify(db)
    publish(db)
    assert rings(ear) == 0


def test_a_tenants_event_rings_on_the_same_channel(db, ear):
    fanout.ask_producers_to_notify(db, seconds=60)
    db.execute("SELECT webhook_publish('a.b', '{}', tenant => 'acme')")
    assert list(ear.notifies(timeout=30, stop_after=1))
    assert fanout.poll_outbox(db).is_waiting


def test_nobody_rings_for_a_worker_that_has_died(db: Connection[Any], ear: Connection[Any]) -> None:
    fanout.ask_producers_to_notify(db, seconds=-1)
    publish(db)
    assert rings(ear) == 0


@pytest.mark.slow
def test_the_longest_name_of_a_schema_has_a_bell(
    db_url: str, connect: Connect, db: Connection[Any]
) -> None:
    schema = "s" * 63
    migrate(db_url, schema)
    place = {"options": f"-c search_path={schema}"}
    ear, producer = connect(**place), connect(**place)
    fanout.listen_for_notifications(ear)
    fanout.ask_producers_to_notify(producer, seconds=60)
    publish(producer)
    assert rings(ear) == 1
    publish(db)  # the schema beside it has a bell of its own
    assert rings(ear) == 0


# nothing is missed: each way in which a commit and falling asleep can cross


def test_an_insert_before_the_mark_is_seen_when_it_commits(
    sleeper: Sleeper, connect: Connect, ear: Connection[Any]
) -> None:
    producer = connect()
    with producer.transaction():
        publish(producer)  # nobody sleeps yet: it will not ring
        assert sleeper.look() == 0  # the mark
        pauses = [sleeper.look() for _ in range(4)]
        assert pauses == pytest.approx([0.002, 0.004, 0.008, 0.016])
    assert rings(ear) == 0
    assert sleeper.look() is None


def test_an_insert_before_the_mark_that_is_rolled_back_ends_the_watch(
    sleeper: Sleeper, connect: Connect
) -> None:
    producer = connect()
    with producer.transaction(force_rollback=True):
        publish(producer)
        assert sleeper.look() == 0
        assert sleeper.look() != POLL_WHILE_LISTENING_SECONDS
    assert sleeper.look() == POLL_WHILE_LISTENING_SECONDS


def test_a_transaction_with_a_higher_id_than_anything_completed_is_waited_for(
    sleeper: Sleeper, connect: Connect
) -> None:
    """A snapshot says nothing of ids beyond the last completed one: the id of the mark does."""
    first, second = connect(), connect()
    with first.transaction():
        publish(first)
        with second.transaction():
            publish(second)
            assert sleeper.look() == 0
            assert sleeper.look() != POLL_WHILE_LISTENING_SECONDS
        assert sleeper.look() is None


@pytest.mark.parametrize("level", [IsolationLevel.REPEATABLE_READ, IsolationLevel.SERIALIZABLE])
def test_an_old_snapshot_does_not_hide_the_mark(
    level: IsolationLevel, sleeper: Sleeper, connect: Connect, ear: Connection[Any]
) -> None:
    producer = connect()
    producer.isolation_level = level
    with producer.transaction():
        producer.execute("SELECT count(*) FROM webhook_events")  # the snapshot, and no id yet
        sleeper.fall_asleep()
        publish(producer)
    assert rings(ear) == 1
    assert sleeper.look() is None


def test_an_insert_after_the_mark_rings_however_late_it_commits(
    sleeper: Sleeper, connect: Connect, ear: Connection[Any]
) -> None:
    producer = connect()
    assert sleeper.look() == 0
    with producer.transaction():
        publish(producer)
        assert sleeper.look() == POLL_WHILE_LISTENING_SECONDS  # it need not be waited for
    assert rings(ear) == 1
    assert sleeper.look() is None


@pytest.mark.slow
def test_an_insert_while_another_worker_is_awake_is_that_workers(
    sleeper: Sleeper, db: Connection[Any], connect: Connect, ear: Connection[Any]
) -> None:
    other, producer = Sleeper(connect()), connect()
    sleeper.fall_asleep()
    other.fall_asleep()
    publish(db)
    assert other.look() is None  # takes the mark away
    empty(db)
    with producer.transaction():
        publish(producer)
        assert sleeper.look() == POLL_WHILE_LISTENING_SECONDS  # sleeps on
        assert other.look() == 0
        assert other.look() != POLL_WHILE_LISTENING_SECONDS
    assert rings(ear) == 1  # for the first event, none for the second
    assert other.look() is None


def test_readers_keep_nobody_awake(sleeper: Sleeper, connect: Connect) -> None:
    reader = connect()
    with reader.transaction():
        reader.execute("SELECT count(*) FROM webhook_events")
        sleeper.fall_asleep()


def test_a_transaction_open_for_hours_costs_no_more_than_sleep(
    sleeper: Sleeper, db: Connection[Any], connect: Connect, ear: Connection[Any]
) -> None:
    long = connect()
    with long.transaction():
        long.execute("SELECT pg_current_xact_id()")
        assert sleeper.look() == 0
        assert [sleeper.look() for _ in range(100)][-1] == POLL_WHILE_LISTENING_SECONDS
        db.execute("SELECT setval('webhook_asleep_until', 0)")
        sleeper.now += POLL_WHILE_LISTENING_SECONDS
        sleeper.look()  # renews the mark
        publish(db)
        assert rings(ear) == 1


# the fan-out and the bell


def test_the_fan_out_falls_asleep_where_the_bell_works(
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
    # A server that crashed has lost the mark, and the connection.
    fanout.ask_producers_not_to_notify(db)
    link.close()
    assert step() == 0
    assert fanout.poll_outbox(db).is_marked


def test_who_cannot_fan_out_leaves_the_mark_to_who_does(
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
        other.execute("SELECT pg_advisory_xact_lock(hashtextextended('webhook_fan_out', 0))")
        assert step() == POLL_WITHOUT_LISTEN_SECONDS
        assert fanout.poll_outbox(db).is_marked


def test_the_bell_is_trusted_while_its_own_ring_is_heard(
    db: Connection[Any], links: Callable[[str], ReconnectingDbConnection]
) -> None:
    now, rung = [0.0], []
    bell = NotifyListener(
        links("bell"), links("ringer"), on_notify=lambda: rung.append(1), clock=lambda: now[0]
    )
    assert not bell.is_notify_working
    assert (
        bell.wait_for_notification(3600) == 0
    )  # from now on it listens: one look for what came before
    eventually(lambda: bell.wait_for_notification(0) == 0 and bell.is_notify_working)
    assert rung == []
    now[0] = 3 * NOTIFY_TEST_INTERVAL_SECONDS
    assert not bell.is_notify_working
    fanout.ask_producers_to_notify(db, seconds=NOTIFY_REQUEST_TTL_SECONDS)
    publish(db)
    eventually(
        lambda: bell.wait_for_notification(0) == 0 and rung == [1] and bell.is_notify_working
    )


def test_a_ring_that_arrives_with_a_result_ends_the_next_wait(db, links):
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
    assert bell.wait_for_notification(3600) == 0  # it may have missed one


def test_a_worker_that_lost_the_lock_stands_by_for_a_while_or_until_it_wins(db):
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
def test_the_rate_includes_what_other_workers_fan_out(db, published, is_notified):
    now, seen = [0.0], fanout.poll_outbox(db)
    idle_wait = OutboxPollScheduler(is_listening=lambda: True, clock=lambda: now[0])
    for n in range(1, 100):
        now[0] += 0.01
        idle_wait.wait_seconds_after_batch(db, seen, events=1, newest=n * published)
    assert idle_wait.wants_notifications == is_notified


def test_a_bell_that_breaks_is_not_trusted_and_nobody_sleeps_on(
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


def test_a_bell_that_is_not_heard_is_not_trusted(
    links: Callable[[str], ReconnectingDbConnection], conn: Connection[Any]
) -> None:
    elsewhere = ReconnectingDbConnection(
        conn.info.dsn, name="ringer"
    )  # in another database nobody hears it
    bell = NotifyListener(links("bell"), elsewhere, on_notify=lambda: None, clock=lambda: 0.0)
    bell.wait_for_notification(0)
    bell.wait_for_notification(0.3)
    assert not bell.is_notify_working
    elsewhere.close()


@pytest.mark.slow
def test_without_a_doorbell_nobody_listens_and_nobody_is_asked_to_ring(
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

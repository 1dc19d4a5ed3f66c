"""How a worker handles refused writes, schema changes and database outages."""

import random
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any
from uuid import UUID

import psycopg
import pytest
from psycopg import Connection, sql

from conftest import MakeSettings
from fencepost.encryption.keyring import Keyring
from fencepost.models import AttemptResult
from fencepost.store.connections import connect
from fencepost.worker import hooks
from fencepost.worker.loop import ReconnectingDbConnection
from fencepost.worker.sending.fanout import FanOutStep, OutboxPollScheduler
from fencepost.worker.worker import Worker
from support.factories import make_subscription, pass_time, subscribe, trail
from support.invariants import check
from support.network import Line
from support.receiver import Answer, Receiver
from support.simulation import LEASE, Simulation
from support.waiting import eventually
from support.workers import SteppedWorker, WorkerThread

pytestmark = pytest.mark.slow

Start = Callable[..., WorkerThread]


@pytest.fixture
def db(superuser_url: str) -> Iterator[Connection[Any]]:
    with psycopg.connect(superuser_url, autocommit=True) as connection:
        yield connection


@pytest.fixture
def run(settings: Any, db_url: str) -> Start:
    def start(url: str | None = None, **chosen: object) -> WorkerThread:
        return WorkerThread(Worker(settings(url or db_url, **chosen)))

    return start


@pytest.fixture
def listen() -> Iterator[Callable[..., None]]:
    """Register hooks for the workers in this process, until the test ends."""
    moments: list[str] = []

    def begin(moment: str, listener: Callable[[object], None]) -> None:
        moments.append(moment)
        hooks.register_hook(moment, listener)

    yield begin
    for moment in moments:
        hooks.register_hook(moment, lambda _: None)


def publish(db: Connection[Any]) -> UUID:
    row = db.execute("SELECT webhook_publish('invoice.paid', '{}')").fetchone()
    assert row is not None
    return UUID(str(row[0]))


def wait_for(db: Connection[Any], event_id: UUID, state: str) -> UUID:
    row = eventually(
        lambda: db.execute(
            "SELECT id FROM webhook_deliveries WHERE event_id = %s AND current_state = %s",
            (event_id, state),
        ).fetchone()
    )
    assert row is not None
    return UUID(str(row[0]))


def test_batch_that_cannot_be_prepared_is_released_before_its_leases_expire(
    db: Connection[Any], run: Start, endpoint_keyring: Keyring
) -> None:
    with Receiver() as receiver, run(lease_seconds=1):
        subscribe(db, endpoint_keyring, receiver.url)
        db.execute(  # the fan-out can see whether secrets changed, but nobody can read them
            "REVOKE SELECT ON webhook_signing_secrets FROM fencepost_worker;"
            " GRANT SELECT (xmin, id, subscription_id, expires_at) ON webhook_signing_secrets"
            " TO fencepost_worker"
        )
        event_id = publish(db)
        id_ = wait_for(db, event_id, "RETRIED")
        assert trail(db, id_)[2:] == ["LEASED", "RELEASED", "RETRIED"]
        db.execute("GRANT SELECT ON webhook_signing_secrets TO fencepost_worker")
        pass_time(db, 61)
        wait_for(db, event_id, "DELIVERED")
        check(db, receiver.requests)
    row = db.execute("SELECT attempt_count, expiries FROM webhook_deliveries").fetchone()
    assert row == (1, 0)


def test_worker_keeps_delivering_after_columns_are_altered_or_added(
    db: Connection[Any], run: Start, endpoint_keyring: Keyring
) -> None:
    db.execute("DROP SCHEMA public_fencepost_tenant CASCADE")  # its views pin the types
    with Receiver() as receiver, run():
        subscribe(db, endpoint_keyring, receiver.url)
        for _ in range(8):  # often enough for the statements to be prepared
            wait_for(db, publish(db), "DELIVERED")
        db.execute("ALTER TABLE webhook_subscriptions ALTER COLUMN config_version TYPE bigint")
        wait_for(db, publish(db), "DELIVERED")
        db.execute("ALTER TABLE webhook_deliveries ADD COLUMN note text")
        wait_for(db, publish(db), "DELIVERED")
        check(db, receiver.requests)


def test_refused_outcome_blocks_no_others_and_its_content_is_not_logged(
    db: Connection[Any], run: Start, endpoint_keyring: Keyring, caplog: pytest.LogCaptureFixture
) -> None:
    db.execute(
        "ALTER TABLE webhook_delivery_attempts ADD CONSTRAINT odd"
        " CHECK (error_message NOT LIKE '%token-in-a-host%')"
    )
    away = Answer(302, {"Location": "http://token-in-a-host.test/"})
    with Receiver(away) as odd, Receiver(200) as well, run() as running:
        subscribe(db, endpoint_keyring, odd.url, no_retry_statuses=[302])
        subscribe(db, endpoint_keyring, well.url)
        for event_id in [publish(db) for _ in range(5)]:
            wait_for(db, event_id, "DELIVERED")
            wait_for(db, event_id, "DLQ")
        assert running.end() == 0
        check(db, odd.requests + well.requests)
    assert "row.refused step=settle" in caplog.text
    assert "token-in-a-host" not in caplog.text


def test_worker_keeps_unwritable_outcomes_and_stops_sending_meanwhile(
    db: Connection[Any], run: Start, endpoint_keyring: Keyring
) -> None:
    with Receiver() as receiver, run(concurrency=4) as running:
        subscribe(db, endpoint_keyring, receiver.url)
        db.execute("REVOKE UPDATE (last_status) ON webhook_deliveries FROM fencepost_worker")
        events = [publish(db) for _ in range(40)]
        eventually(lambda: not running.worker.is_healthy)
        sent = len(receiver.requests)
        assert sent < 40
        db.execute("GRANT UPDATE (last_status) ON webhook_deliveries TO fencepost_worker")
        for event_id in events:
            wait_for(db, event_id, "DELIVERED")
        check(db, receiver.requests)
        assert len(receiver.requests) == 40


def test_exception_in_outcome_handling_is_retried_as_a_local_error(
    db: Connection[Any], run: Start, endpoint_keyring: Keyring
) -> None:
    with Receiver(503) as receiver, run() as running:
        subscribe(db, endpoint_keyring, receiver.url, backoff_base_seconds=1e300,
                  backoff_cap_seconds=1e300)  # fmt: skip
        id_ = wait_for(db, publish(db), "RETRIED")
        assert running.end() == 0
    row = db.execute(
        "SELECT attempt_count - budget_start, last_status, last_error,"
        " next_attempt_at > now() + interval '30 s' FROM webhook_deliveries WHERE id = %s",
        (id_,),
    ).fetchone()
    assert row == (0, 503, "local_error", True)


def test_delivery_claimed_before_a_pause_is_released_unsent(
    db: Connection[Any], run: Start, endpoint_keyring: Keyring, listen: Callable[..., None]
) -> None:
    with Receiver() as receiver:
        subscribe(db, endpoint_keyring, receiver.url)
        pause = "UPDATE webhook_subscriptions SET state = 'paused', paused_reason = 'theirs'"
        listen("claimed", lambda _: db.execute(pause))
        with run():
            id_ = wait_for(db, publish(db), "RETRIED")
    assert trail(db, id_) == ["RECEIVED", "ENCRYPTED", "LEASED", "RELEASED", "RETRIED"]
    assert receiver.requests == []


def test_reaper_waits_for_pending_outcomes_after_a_database_outage(
    db_url: str,
    settings: MakeSettings,
    endpoint_keyring: Keyring,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise each request that was answered during the outage would be sent again."""
    monkeypatch.setattr(
        "fencepost.worker.sending.settle.EMPTY_QUEUE_TIMEOUT_SECONDS", 0
    )  # no other thread queues outcomes
    with closing(Simulation(db_url, settings, endpoint_keyring)) as simulation:
        other, holder = simulation.workers
        simulation.publish(1)
        simulation.work(other)
        simulation.work(holder)
        while simulation.answer(0, AttemptResult(200)):
            pass
        for worker in simulation.workers:
            worker.link.close()
        simulation.wait(LEASE + 1)
        simulation.work(other)
        simulation.work(holder)
        told = simulation.told()
        assert (told["DELIVERED"], told["LEASE_EXPIRED"]) == (told["ATTEMPTED"], 0)


@pytest.mark.parametrize(("lease", "interval"), [(6, 2), (30, 10), (120, 10), (3600, 10)])
def test_heartbeats_come_every_third_of_a_lease_and_at_least_every_ten_seconds(
    db_url: str, settings: MakeSettings, lease: int, interval: int
) -> None:
    with closing(ReconnectingDbConnection(db_url, name="heartbeat")) as link:
        worker = SteppedWorker(
            settings(db_url, lease_seconds=lease),
            link,
            name="w",
            clock=lambda: 0.0,
            rng=random.Random(1),
            on_request=lambda _: None,
        )
        assert worker.steps["heartbeat"]() == interval


def test_idle_worker_exits_cleanly_during_a_database_outage(
    db_url: str, run: Start, listen: Callable[..., None]
) -> None:
    has_beaten = threading.Event()
    listen("beat", lambda _: has_beaten.set())
    with Line(db_url) as line, run(line.url) as running:
        assert has_beaten.wait(30)
        line.cut()
        began = time.monotonic()
        assert running.end() == 0
        assert time.monotonic() - began < 10


@pytest.mark.parametrize("is_attempted", [False, True])
def test_drain_releases_leases_left_over_from_a_database_outage(
    db: Connection[Any],
    db_url: str,
    run: Start,
    endpoint_keyring: Keyring,
    listen: Callable[..., None],
    *,
    is_attempted: bool,
) -> None:
    """The database goes away after the claim or the attempt's write; then the worker stops."""
    with Receiver() as receiver, Line(db_url) as line:
        subscribe(db, endpoint_keyring, receiver.url)
        if is_attempted:
            line.lose_the_answer_to("attempt_count = d.attempt_count + 1", then_cut=True)
        else:
            listen("claimed", lambda _: line.cut())
        with run(line.url) as running:
            event_id = publish(db)
            eventually(lambda: line.is_cut)
            running.stop.set()
            # Claims stop first; by then the lease may have passed to the outcome writer.
            eventually(lambda: "claim" not in {thread.name for thread in threading.enumerate()})
            line.restore()
            assert running.end() == 0
        check(db, receiver.requests)
        assert receiver.requests == []
    row = db.execute(
        "SELECT current_state, attempt_count - budget_start, expiries FROM webhook_deliveries"
        " WHERE event_id = %s",
        (event_id,),
    ).fetchone()
    assert row == ("RETRIED", 0, 0)


def test_worker_connection_overrides_the_databases_default_settings(
    db: Connection[Any], db_url: str
) -> None:
    row = db.execute("SELECT current_database()").fetchone()
    assert row is not None
    for setting in (
        "default_transaction_isolation = 'repeatable read'",
        "synchronous_commit = off",
        "DateStyle = 'German'",
        "TimeZone = 'Asia/Kathmandu'",
    ):
        db.execute(sql.SQL("ALTER DATABASE {} SET " + setting).format(sql.Identifier(row[0])))
    with connect(db_url, role="worker") as conn:
        found = conn.execute(
            "SELECT current_setting('transaction_isolation'), current_setting('synchronous_commit')"
        ).fetchone()
        moment = conn.execute("SELECT '2026-11-30 12:00:00+00'::timestamptz").fetchone()
    assert found == ("read committed", "on")
    assert moment is not None
    assert moment[0].isoformat() == "2026-11-30T12:00:00+00:00"


@pytest.mark.parametrize("days", [30, -30])
def test_events_are_fanned_out_after_the_clock_has_jumped(
    db: Connection[Any], db_url: str, keyring: Keyring, days: int
) -> None:
    make_subscription(db)
    pass_time(db, days * 86_400)
    db.execute("UPDATE webhook_subscriptions SET created_at = fencepost_now()")
    publish(db)
    link = ReconnectingDbConnection(db_url, name="test")
    fan_out = FanOutStep(
        link,
        keyring=keyring,
        worker_id="w",
        on_new=lambda: None,
        idle_wait=OutboxPollScheduler(is_listening=lambda: False, clock=lambda: 0.0),
    )
    fan_out()
    link.close()
    assert db.execute("SELECT count(*) FROM webhook_deliveries").fetchone() == (1,)
    check(db)


def test_idle_worker_runs_at_most_20_transactions_per_second(
    db: Connection[Any], superuser_url: str, run: Start
) -> None:
    """Also with thousands of subscriptions that all sleep, and a transaction that stays open."""
    db.execute(
        "INSERT INTO webhook_subscriptions (id, name, endpoint_sealed, endpoint_origin,"
        " endpoint_masked) SELECT gen_random_uuid(), n::text, '', '', ''"
        " FROM generate_series(1, 3000) AS n"
    )
    db.execute(
        "INSERT INTO webhook_deliveries (id, event_id, subscription_id, event_type, current_state,"
        " seq, next_attempt_at) SELECT gen_random_uuid(), gen_random_uuid(), id, 'a',"
        " 'ENCRYPTED', 2, now() + interval '1 day' FROM webhook_subscriptions"
    )

    def statements() -> int:
        db.execute("SELECT pg_stat_clear_snapshot()")
        row = db.execute(
            "SELECT xact_commit FROM pg_stat_database WHERE datname = current_database()"
        ).fetchone()
        assert row is not None
        return int(row[0])

    def per_second() -> float:
        before = statements()
        threading.Event().wait(4)  # a real wait, since the test measures a rate
        return (statements() - before) / 4

    with psycopg.connect(superuser_url) as other, run():
        other.execute("SELECT pg_current_xact_id()")
        eventually(lambda: db.execute("SELECT FROM webhook_workers").rowcount)
        eventually(lambda: per_second() <= 20)  # the first measurements count its start too

"""The primary crashes under load, and a synchronous or lagging standby takes over."""

import signal
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import psycopg
from psycopg import Connection
from sqlalchemy import create_engine, text

from fencepost.dashboard import create_app
from fencepost.dashboard.db.models import db
from fencepost.encryption.keyring import Keyring
from fencepost.local.postgres import EmbeddedServer
from fencepost.operations.checks.database import check_primary_and_standbys
from fencepost.store.installation.migration import migrate
from support.factories import subscribe
from support.invariants import check
from support.postgres import NAME, Producer, Standby, halt
from support.programs import Program
from support.receiver import Answer, Receiver, in_turn
from support.waiting import eventually

RESUME = "UPDATE webhook_subscriptions SET state = 'active', paused_reason = NULL"
PUBLISH = text("SELECT webhook_publish('a.b', '{}')")


def is_done(conn: Connection[Any]) -> bool:
    return conn.execute(
        "SELECT NOT EXISTS (SELECT FROM webhook_tenant_outbox) AND NOT EXISTS (SELECT"
        " FROM webhook_deliveries WHERE current_state <> 'DELIVERED')"
    ).fetchone() == (True,)


def wait_for_commits(primary: EmbeddedServer) -> None:
    """Let every commit wait until the standby has it on its disk."""
    with psycopg.connect(primary.superuser_url(), autocommit=True) as conn:
        conn.execute(f"ALTER SYSTEM SET synchronous_standby_names = '{NAME}'")
        conn.execute("SELECT pg_reload_conf()")
        eventually(
            lambda: (
                conn.execute("SELECT sync_state FROM pg_stat_replication").fetchone() == ("sync",)
            )
        )


def test_with_a_synchronous_standby_nothing_acknowledged_is_lost(
    durable: EmbeddedServer,
    standby: Standby,
    environ: Any,
    settings: Any,
    endpoint_keyring: Keyring,
    tmp_path: Path,
) -> None:
    url = standby.url_of_both()
    migrate(url)
    wait_for_commits(durable)
    with Receiver(Answer(200, delay=0.02)) as receiver:
        with psycopg.connect(durable.superuser_url(), autocommit=True) as conn:
            subscribe(conn, endpoint_keyring, receiver.url)
        app = create_app(settings(url))
        visitor = app.test_client()
        engine = create_engine(
            "postgresql+psycopg://", connect_args=psycopg.conninfo.conninfo_to_dict(url),
            pool_pre_ping=True,
        )  # fmt: skip
        assert visitor.get("/readyz").status_code == 200
        with engine.begin() as session:
            session.execute(PUBLISH)
        with (
            Program(environ(url, lease_seconds=5), tmp_path / "a.log", name="a") as a,
            Program(environ(url, lease_seconds=5), tmp_path / "b.log", name="b") as b,
            Producer(url) as producer,
        ):
            receiver.wait_for(200, timeout=60)
            halt(durable, signal.SIGQUIT)
            standby.promote()
            before = len(producer.acknowledged)
            eventually(lambda: len(producer.acknowledged) > before + 100, within=60)
            producer.stop()
            eventually(lambda: visitor.get("/readyz").status_code == 200)
            with engine.begin() as session:
                assert session.execute(text("SELECT pg_is_in_recovery()")).scalar() is False
                producer.acknowledged.append(str(session.execute(PUBLISH).scalar()))
            with standby.superuser() as conn:
                eventually(lambda: is_done(conn), within=60)
                rows = conn.execute("SELECT event_id::text FROM webhook_deliveries").fetchall()
                check(conn, receiver.requests)
            assert a.is_running
            assert b.is_running
        engine.dispose()
        with app.app_context():
            db.engine.dispose()
    delivered = {event_id for (event_id,) in rows}
    assert set(producer.acknowledged) <= delivered
    assert {got.header("webhook-id") for got in receiver.requests} == delivered


def test_old_holder_is_fenced_out_when_failover_reissues_its_fencing_token(
    durable: EmbeddedServer,
    standby: Standby,
    environ: Any,
    endpoint_keyring: Keyring,
    tmp_path: Path,
) -> None:
    chosen = environ(standby.url_of_both(), lease_seconds=2)
    with (
        Receiver(in_turn(Answer(hold=True), 200)) as receiver,
        Program(chosen, tmp_path / "a.log", name="a") as a,
    ):
        lost = lose_a_claim(
            durable, standby, endpoint_keyring, receiver, then=partial(a.send, signal.SIGSTOP)
        )
        with standby.superuser() as conn, Program(chosen, tmp_path / "b.log", name="b") as b:
            assert conn.execute("SELECT FROM webhook_events WHERE id = %s", (lost,)).rowcount == 0
            eventually(lambda: is_done(conn))
            receiver.release()
            a.send(signal.SIGCONT)
            refused = eventually(
                lambda: conn.execute(
                    "SELECT split_part(worker_id, '-', 1), fencing_token FROM webhook_fenced_writes"
                ).fetchone()
            )
            told = conn.execute(
                "SELECT state, split_part(worker_id, '-', 1), fencing_token"
                " FROM webhook_delivery_attempts WHERE seq > 2 ORDER BY seq"
            ).fetchall()
            check(conn)
            assert b.is_running
        assert a.is_running
    assert refused == ("a", 1)
    assert told == [("LEASED", "b", 1), ("ATTEMPTED", "b", 1), ("DELIVERED", "b", 1)]
    first, again = receiver.requests
    assert first.header("webhook-id") == again.header("webhook-id")
    assert (first.header("fencepost-token"), again.header("fencepost-token")) == ("1", "1")


def test_worker_keeps_delivering_after_failover_loses_its_claim(
    durable: EmbeddedServer,
    standby: Standby,
    environ: Any,
    endpoint_keyring: Keyring,
    tmp_path: Path,
) -> None:
    chosen = environ(standby.url_of_both(), lease_seconds=2, concurrency=1)
    with (
        Receiver(in_turn(Answer(hold=True), 200)) as receiver,
        Program(chosen, tmp_path / "a.log", name="a") as a,
    ):
        lose_a_claim(durable, standby, endpoint_keyring, receiver)
        with standby.superuser() as conn:
            eventually(lambda: len(receiver.requests) > 1 or "lease" in a.log.read_text())
            receiver.release()
            eventually(lambda: is_done(conn))
            conn.execute("SELECT webhook_publish('a.b', '{}') FROM generate_series(1, 5)")
            eventually(lambda: is_done(conn))
            check(conn)
        assert a.is_running


def test_doctor_reports_being_on_a_standby_and_a_missing_synchronous_standby(
    durable: EmbeddedServer, standby: Standby
) -> None:
    with standby.superuser() as conn:
        (found,) = check_primary_and_standbys(conn)
        assert "this is a standby" in found.message
    wait_for_commits(durable)
    with psycopg.connect(durable.superuser_url(), autocommit=True) as conn:
        assert list(check_primary_and_standbys(conn)) == []
        standby.stop()
        (found,) = eventually(lambda: list(check_primary_and_standbys(conn)))
        assert f"every commit waits for a standby ({NAME})" in found.message


def lose_a_claim(
    primary: EmbeddedServer,
    standby: Standby,
    endpoint_keyring: Keyring,
    receiver: Receiver,
    *,
    then: Callable[[], None] = lambda: None,
) -> str:
    """Let the standby take over without the last claim, whose request is under way.

    Args:
        then: called before the primary is gone.

    Returns:
        The id of an event whose publishing was acknowledged, and is lost as well.
    """
    with psycopg.connect(primary.superuser_url(), autocommit=True) as conn:
        subscribe(conn, endpoint_keyring, receiver.url, state="paused", paused_reason="a test's")
        conn.execute("SELECT webhook_publish('a.b', '{}')")
        eventually(lambda: conn.execute("SELECT FROM webhook_deliveries").rowcount)
        standby.fall_behind()
        conn.execute(RESUME)
        receiver.wait_for(1)
        then()  # first, or the worker may still send the next event
        ((lost,),) = conn.execute("SELECT webhook_publish('a.b', '{}')").fetchall()
    halt(primary, signal.SIGQUIT)
    standby.promote()
    with standby.superuser() as conn:
        conn.execute(RESUME)
    return str(lost)

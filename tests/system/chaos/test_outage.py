"""PostgreSQL stops under load and restarts. No event is lost, and workers keep running."""

import os
import signal
import threading
from collections import Counter
from pathlib import Path
from typing import Any
from uuid import UUID

import psycopg
import pytest

from fencepost.encryption.keyring import Keyring
from fencepost.local.postgres import EmbeddedServer
from support.factories import subscribe
from support.invariants import Payer, Payments, check
from support.postgres import Producer, halt
from support.programs import Program
from support.receiver import Answer, Receiver
from support.waiting import eventually

OUTAGE_SECONDS = float(os.environ.get("TEST_OUTAGE_SECONDS", "10"))


@pytest.mark.parametrize("mode", [signal.SIGINT, signal.SIGQUIT], ids=["fast", "immediate"])
def test_postgresql_restart_under_load_loses_no_acknowledged_event(
    durable: EmbeddedServer,
    environ: Any,
    endpoint_keyring: Keyring,
    payments: Payments,
    tmp_path: Path,
    mode: signal.Signals,
    capsys: pytest.CaptureFixture[str],
) -> None:
    url = durable.url()
    settings = environ(url, lease_seconds=5)
    with Payer(payments, Answer(200, delay=0.02)) as receiver:
        with psycopg.connect(durable.superuser_url(), autocommit=True) as conn:
            subscribe(conn, endpoint_keyring, receiver.url)
        with (
            Program(settings, tmp_path / "a.log", name="a") as a,
            Program(settings, tmp_path / "b.log", name="b") as b,
            Producer(url) as producer,
        ):
            receiver.wait_for(200, timeout=60)
            halt(durable, mode)
            threading.Event().wait(OUTAGE_SECONDS)  # the length of the outage
            durable.start()
            before = len(producer.acknowledged)
            eventually(lambda: len(producer.acknowledged) > before + 200, within=60)
            producer.stop()
            with psycopg.connect(durable.superuser_url(), autocommit=True) as conn:

                def is_done() -> bool:
                    row = conn.execute(
                        "SELECT NOT EXISTS (SELECT FROM webhook_tenant_outbox)"
                        " AND NOT EXISTS (SELECT"
                        " FROM webhook_deliveries WHERE current_state <> 'DELIVERED')"
                    ).fetchone()
                    return row == (True,)

                eventually(is_done, within=90)
                delivered = {
                    str(row[0])
                    for row in conn.execute("SELECT event_id FROM webhook_deliveries").fetchall()
                }
                row = conn.execute(
                    "SELECT count(*) FILTER (WHERE state = 'LEASE_EXPIRED'"
                    " AND detail ->> 'from_state' = 'ATTEMPTED'),"
                    # An attempt whose commit went unacknowledged is recorded as failed, unsent.
                    " count(*) FILTER (WHERE state = 'FAILED' AND error_message IS DISTINCT FROM"
                    " 'the database went away before the request could leave')"
                    " FROM webhook_delivery_attempts"
                ).fetchone()
                check(conn, receiver.requests)
            assert row is not None
            assert a.is_running
            assert b.is_running
    expiries, failures = row
    seen = Counter(got.header("webhook-id") for got in receiver.requests)
    duplicates = sum(count - 1 for count in seen.values())
    with capsys.disabled():
        print(
            f"\n{mode.name}: PostgreSQL away for {OUTAGE_SECONDS:g} s,"
            f" acknowledged {len(producer.acknowledged)}, delivered {len(delivered)},"
            f" duplicates {duplicates}, expiries {expiries}, failures {failures}"
        )
    assert set(producer.acknowledged) <= delivered
    assert set(seen) == delivered
    assert payments.count() == {UUID(event_id): 1 for event_id in delivered}
    assert duplicates <= expiries + failures
    assert failures == 0


def test_a_worker_that_starts_before_its_database_waits_for_it(
    durable: EmbeddedServer, environ: Any, endpoint_keyring: Keyring, tmp_path: Path
) -> None:
    url = durable.url()
    with Receiver() as receiver:
        with psycopg.connect(durable.superuser_url(), autocommit=True) as conn:
            subscribe(conn, endpoint_keyring, receiver.url)
            conn.execute("SELECT webhook_publish('a.b', '{}')")
        halt(durable, signal.SIGINT)
        with Program(environ(url), tmp_path / "a.log", name="a") as a:
            eventually(lambda: "database.away" in a.log.read_text())
            durable.start()
            receiver.wait_for(1, timeout=60)
            assert a.is_running

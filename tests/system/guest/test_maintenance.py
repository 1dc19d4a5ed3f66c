"""VACUUM, REINDEX, migrations and retention run while the application publishes."""

import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial

import psycopg
import pytest

from fencepost.errors import SchemaError
from fencepost.store.health import alerts
from fencepost.store.installation import ddl
from fencepost.store.installation.migration import migrate
from fencepost.store.schema_version import head_revision
from fencepost.store.sending import fanout
from fencepost.worker import loop
from support.dumps import Dump, Tunnel
from support.factories import pass_time
from support.host_app import INVOICES, PAY, Application, as_login, run, tool
from support.waiting import eventually

HOUR = 3600


def move_clock(url, hours):
    with psycopg.connect(url) as conn:
        pass_time(conn, hours * HOUR)


def test_delivery_continues_through_vacuum_full_and_reindex(guest, url):
    with guest.serving(url) as application:
        tool("vacuumdb", "--full", "--analyze", "--schema=public", url)
        application.goes_on()
        tool("reindexdb", "--schema=public", url)
        application.goes_on()
        tables = ("events", "tenant_outbox", "deliveries", "delivery_attempts")
        tool("reindexdb", "--concurrently", *(f"--table=webhook_{name}" for name in tables), url)


def test_fan_out_times_out_instead_of_deadlocking_with_a_reindex(db_url):
    with ThreadPoolExecutor() as pool, psycopg.connect(db_url) as conn:
        conn.execute("SELECT webhook_publish('a.b', '{}')")
        conn.commit()
        rows = [(row, None) for row in fanout.read_outbox(conn, 1)]
        patient = "SET deadlock_timeout = '1min'; REINDEX TABLE webhook_tenant_outbox"
        reindex = pool.submit(run, as_login(db_url, "postgres"), patient)
        eventually(lambda: run(db_url, "SELECT pid FROM pg_locks WHERE NOT granted"))
        with pytest.raises(psycopg.errors.LockNotAvailable):
            fanout.fan_out(conn, rows, worker_id="w")
        reindex.result()


def test_long_open_transaction_blocks_no_delivery_rollup_or_migrate(guest, url):
    counted = "SELECT max(starts_at) > now() + interval '4 hours' FROM webhook_rollups"
    with guest.serving(url), psycopg.connect(url) as long:
        long.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        long.execute(PAY, (uuid.uuid4(),))
        move_clock(url, 5)
        guest.receiver.wait_for(len(guest.receiver.requests) + 5)
        guest.command(url, "migrate")
        eventually(lambda: run(url, counted) == [True])


def test_upgrade_yields_to_open_transactions_and_its_old_trail_expires(guest, empty_url):
    url, dump = empty_url, Dump("0.4.0")  # the last release that made daily partitions
    dump.restore(url)
    run(url, INVOICES)
    with Application(url), ThreadPoolExecutor() as pool, psycopg.connect(url) as long:
        long.execute(PAY, (uuid.uuid4(),))
        long.execute("SELECT 1")  # as an idle transaction, it holds locks but no snapshot
        with pytest.raises(SchemaError, match="blocking the migration"):
            migrate(url, patience=timedelta(seconds=2))
        migrating = pool.submit(migrate, url)
        long.commit()
        assert migrating.result() == head_revision()

    (dumped_at,) = run(url, "SELECT max(created_at) FROM webhook_delivery_attempts")
    old_rows = "SELECT seq FROM webhook_delivery_attempts WHERE created_at <= %s"
    unfinished = "SELECT id FROM webhook_deliveries WHERE current_state <> 'DELIVERED'"
    with Tunnel() as tunnel, Application(url):
        chosen = dump.settings(tunnel)
        guest.confirm(url, **chosen)
        guest.command(url, "subscription", "resume", "gone", **chosen)
        with guest.worker(url, **chosen):
            eventually(lambda: dump.arrived(tunnel) >= dump.deliveries("waiting"))
            guest.command(url, "dlq", "replay", "--yes", **chosen)
            eventually(lambda: not run(url, unfinished))
        move_clock(url, 40 * 24)
        with guest.worker(url, **chosen):
            eventually(lambda: not run(url, old_rows, dumped_at))
        guest.command(url, "verify", **chosen)


def test_an_upgrade_gets_past_publishing_transactions_that_always_overlap(empty_url):
    Dump("0.8.0").restore(empty_url)
    run(empty_url, INVOICES)
    is_migrated = threading.Event()

    def keep_paying(seconds):
        with psycopg.connect(empty_url) as conn:
            while not is_migrated.is_set():
                conn.execute(PAY, (uuid.uuid4(),))
                is_migrated.wait(seconds)  # the rest of a slow request
                conn.commit()

    with ThreadPoolExecutor(8) as pool:
        payers = [pool.submit(keep_paying, 0.3 + n / 50) for n in range(8)]
        try:
            eventually(lambda: len(run(empty_url, "SELECT id FROM invoices")) > 16)
            assert migrate(empty_url) == head_revision()
        finally:
            is_migrated.set()
    for payer in payers:
        payer.result()


def test_a_frozen_migration_loses_its_locks(url, monkeypatch):
    monkeypatch.setattr(ddl, "_IDLE_TIMEOUT", "100ms")

    def lock_and_freeze():
        conn.execute("LOCK webhook_tenants")
        run(url, PAY, uuid.uuid4())

    with (
        psycopg.connect(url, autocommit=True) as conn,
        pytest.raises(psycopg.errors.IdleInTransactionSessionTimeout),
    ):
        ddl.run_transaction_with_retries(conn, lock_and_freeze)


@pytest.mark.release
def test_a_schema_change_gets_past_a_slow_autovacuum(guest, start_server):
    url = start_server("vacuumed", autovacuum_naptime="1s").url()
    guest.move_in(url)
    slowly = "autovacuum_vacuum_cost_delay = 100, autovacuum_vacuum_cost_limit = 1"
    run(url, f"ALTER TABLE webhook_tenant_outbox SET ({slowly})")
    fill = "SELECT gen_random_uuid() FROM generate_series(1, 100000)"
    run(url, f"INSERT INTO webhook_tenant_outbox (event_id) {fill}")
    is_locked = "SELECT 1 FROM pg_locks WHERE relation = 'webhook_tenant_outbox'::regclass"
    eventually(lambda: run(url, is_locked))
    with psycopg.connect(url, autocommit=True) as conn:
        ddl.run_transaction_with_retries(
            conn, partial(conn.execute, "LOCK webhook_tenant_outbox"), timedelta(seconds=20)
        )


def test_a_job_that_keeps_failing_shows_in_doctor_and_alerts(guest, url, monkeypatch):
    monkeypatch.setattr(loop, "FAILED_STEP_RETRY_SECONDS", 0.1)
    monkeypatch.setattr(alerts, "EVALUATION_INTERVAL", timedelta(seconds=0.5))
    run(url, "REVOKE EXECUTE ON FUNCTION webhook_expire_events FROM fencepost_worker")
    noted = "SELECT note FROM webhook_alerts WHERE kind = 'job.failing'"
    with guest.worker(url):
        eventually(lambda: run(url, noted))
        (finding,) = guest.findings(url, "jobs")
        assert "'retention' keeps failing: permission denied" in finding["message"]
        run(url, "UPDATE webhook_alerts SET since = since - interval '1 minute'")
        (note,) = eventually(lambda: run(url, f"{noted} AND opened_at IS NOT NULL"))
        assert note == "retention (permission denied for function webhook_expire_events)"
        guest.command(url, "migrate")
        eventually(lambda: run(url, "SELECT failing_jobs FROM webhook_workers") == [{}])

"""Producers do not queue for NOTIFY's lock, and an idle installation causes little load."""

import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest
import requests

from fencepost.store.sending import fanout
from fencepost.worker import worker
from fencepost.worker.jobs import idle
from fencepost.worker.sending import fanout as fan_out_step
from support.dashboard import start, stop
from support.host_app import PAY, pay, run
from support.ports import free_port
from support.receiver import Answer, in_turn
from support.waiting import eventually

NEVER = 3600
CONNECTIONS = """
    SELECT application_name FROM pg_stat_activity
     WHERE datname = current_database() AND application_name LIKE 'fencepost%'"""


def wait_until_quiet(thread):
    """Wait until the worker is idle, and has made the one claim that follows going idle."""
    running = thread.worker
    eventually(lambda: running._idle_detector.is_idle)  # noqa: SLF001
    claims = running._claim_loop  # noqa: SLF001
    goal = claims.turns + 3
    eventually(lambda: claims.turns >= goal)


@pytest.fixture
def _without_safety_nets(monkeypatch):
    monkeypatch.setattr(idle, "IDLE_AFTER_SECONDS", 1)
    monkeypatch.setattr(idle, "IDLE_WORK_POLL_SECONDS", 1)
    monkeypatch.setattr(worker, "IDLE_WORK_POLL_SECONDS", NEVER)
    monkeypatch.setattr(fan_out_step, "LONG_IDLE_POLL_SECONDS", NEVER)
    monkeypatch.setattr(fan_out_step, "POLL_WHILE_LISTENING_SECONDS", NEVER)
    monkeypatch.setattr(fan_out_step, "NOTIFY_REQUEST_TTL_SECONDS", NEVER)
    monkeypatch.setattr(fan_out_step, "NOTIFY_TEST_INTERVAL_SECONDS", NEVER)


def test_producers_commit_concurrently_while_waiting_for_a_standby(guest, servers):
    """A standby that never answers is the slowest flush there is."""
    node = servers.start("a")
    guest.move_in(node.url)
    fanout.ask_producers_to_notify(node.records.conn, seconds=NEVER)

    def wait_for_standby(name):
        node.rows(f"ALTER SYSTEM SET synchronous_standby_names = '{name}'")
        node.rows("SELECT pg_reload_conf()")
        node.rows("CHECKPOINT")  # the checkpointer puts the setting into force

    wait_for_standby("absent")
    eventually(lambda: node.value("SHOW synchronous_standby_names"))
    node.rows("CHECKPOINT")
    waits = "SELECT wait_event FROM pg_stat_activity WHERE wait_event IN ('SyncRep', 'object')"
    with ThreadPoolExecutor(16) as pool:
        try:
            producers = [pool.submit(pay, node.url) for _ in range(16)]
            eventually(lambda: len(node.rows(waits)) == 16)
            assert node.rows(waits) == [("SyncRep",)] * 16
        finally:
            wait_for_standby("")
    assert [each.exception() for each in producers] == [None] * 16


@pytest.mark.usefixtures("_without_safety_nets")
def test_event_is_delivered_even_if_its_producer_skipped_notify(guest, url):
    with guest.worker(url) as thread, psycopg.connect(url) as first, psycopg.connect(url) as second:
        wait_until_quiet(thread)
        for conn in (first, second):
            conn.execute(PAY, (uuid.uuid4(),))
            conn.execute("SET CONSTRAINTS ALL IMMEDIATE")  # as if it had begun to commit
        first.commit()
        guest.wait_until_delivered(url)
        second.commit()
        guest.wait_until_delivered(url)


@pytest.mark.release
def test_publishing_works_with_two_phase_commit(guest, start_server):
    url = start_server("two-phase", max_prepared_transactions="2").url()
    guest.move_in(url)
    with guest.worker(url), psycopg.connect(url) as conn:
        eventually(lambda: fanout.poll_outbox(conn).is_marked)
        conn.rollback()
        conn.tpc_begin("payment")
        conn.execute(PAY, (uuid.uuid4(),))
        conn.tpc_prepare()
        conn.tpc_commit()
        guest.wait_until_delivered(url)


@pytest.mark.usefixtures("_without_safety_nets")
def test_idle_worker_wakes_for_new_events_due_retries_and_replays(guest, url):
    guest.receiver.script = in_turn(Answer(503, headers={"Retry-After": "8"}), 400, 200)
    with guest.worker(url) as thread:
        wait_until_quiet(thread)
        pay(url)
        eventually(lambda: run(url, "SELECT current_state FROM webhook_deliveries") == ["DLQ"])
        wait_until_quiet(thread)
        (delivery,) = run(url, "SELECT id FROM webhook_deliveries")
        guest.command(url, "delivery", "replay", delivery)
        guest.wait_until_delivered(url)


@pytest.mark.usefixtures("_without_safety_nets")
def test_idle_worker_reclaims_another_workers_expired_lease(guest, url, records):
    with guest.worker(url) as thread:
        wait_until_quiet(thread)
        with records.conn.transaction():
            (delivery,) = records.deliveries(records.subscription(url=guest.receiver.url).id)
            records.claim(delivery, "dead")
            records.conn.execute("UPDATE webhook_deliveries SET lease_expires_at = now() + '4s'")
        expired = "SELECT 1 FROM webhook_delivery_attempts WHERE state = 'LEASE_EXPIRED'"
        eventually(lambda: run(url, expired))


def test_idle_worker_and_dashboard_use_few_transactions_and_connections(
    guest, url, environ, tmp_path, server
):
    name = psycopg.conninfo.conninfo_to_dict(url)["dbname"]
    ended = "SELECT xact_commit + xact_rollback FROM pg_stat_database WHERE datname = %s"

    def rate():
        began = time.monotonic()
        (before,) = run(server.superuser_url(), ended, name)
        threading.Event().wait(20)  # the length of the measurement
        (after,) = run(server.superuser_url(), ended, name)
        return (after - before) / (time.monotonic() - began)

    address = f"127.0.0.1:{free_port()}"
    dashboard = start(environ(url, bind=address), tmp_path / "log", f"http://{address}")
    try:
        with guest.worker(url, lease_seconds=30) as thread, ThreadPoolExecutor(8) as pool:
            pay(url)
            list(pool.map(requests.get, [f"http://{address}/readyz"] * 32))
            guest.wait_until_delivered(url)
            wait_until_quiet(thread)
            # PostgreSQL reports transactions up to ten seconds late, and counts autovacuum's too.
            eventually(lambda: rate() <= 2, within=90)
            assert len(run(url, CONNECTIONS)) <= 6
    finally:
        stop(dashboard)

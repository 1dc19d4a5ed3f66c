"""The overview, ``doctor``, alerts and metrics have the same facts about an installation."""

import re

import pytest

from fencepost.health.alerts import AlertKind
from fencepost.operations.checks.workers import check_workers_and_queue
from fencepost.store.health.alerts import read_threshold_breaches
from fencepost.store.health.status import DatabaseStatus


def gauge(viewer, name):
    return float(re.search(rf"\nfencepost_{name} (\S+)", viewer.get("/metrics").text)[1])


def doctors_problems(conn):
    findings = check_workers_and_queue(DatabaseStatus(conn))
    return {each.subject for each in findings if each.level == "problem"}


def alerts(conn):
    return {each.kind for each in read_threshold_breaches(conn)}


@pytest.mark.parametrize(("event_type", "is_late"), [("a.b", True), ("fencepost.test", False)])
def test_only_the_applications_events_count_as_waiting(viewer, records, event_type, is_late):
    conn = records.conn
    records.deliveries(records.subscription().id)
    records.beat()
    event = records.value("SELECT webhook_publish('a.b', '{}')")
    conn.execute("UPDATE webhook_events SET event_type = %s WHERE id = %s", (event_type, event))
    conn.execute("UPDATE webhook_tenant_outbox SET created_at = created_at - interval '5 minutes'")
    assert ("Events are waiting for fan-out" in viewer.get("/overview").text) is is_late
    assert ("outbox" in doctors_problems(conn)) is is_late
    assert (AlertKind.QUEUE_OLD in alerts(conn)) is is_late
    assert (gauge(viewer, "outbox_oldest_seconds") >= 300) is is_late


@pytest.mark.parametrize(
    ("state", "silence", "is_alive"),
    [("running", 16, True), ("draining", 0, True), ("running", 30, False), ("stopped", 0, False)],
)
def test_worker_is_alive_for_all_or_for_none(viewer, records, state, silence, is_alive):
    conn = records.conn
    records.deliveries(records.subscription().id)
    records.beat()
    conn.execute(
        "UPDATE webhook_workers SET state = %s, beat_at = beat_at - %s * interval '1 second',"
        """ failing_jobs = '{"mail": "no"}'""",
        (state, silence),
    )
    assert ("no worker is running" not in viewer.get("/overview").text) is is_alive
    assert ("workers" not in doctors_problems(conn)) is is_alive
    assert (AlertKind.JOB_FAILING in alerts(conn)) is is_alive
    assert gauge(viewer, "workers") == is_alive


def test_doctor_names_the_worker_with_the_last_heartbeat_although_it_stopped(records):
    records.beat("killed")
    records.conn.execute("UPDATE webhook_workers SET beat_at = beat_at - interval '1 hour'")
    records.beat("stopped")
    records.conn.execute("UPDATE webhook_workers SET state = 'stopped' WHERE worker_id = 'stopped'")
    finding = next(check_workers_and_queue(DatabaseStatus(records.conn)))
    assert finding.message.endswith("stopped was the last")

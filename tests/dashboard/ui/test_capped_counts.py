"""Counts that reach their cap are estimated beyond it, or marked as capped."""

from dataclasses import replace
from datetime import UTC, datetime
from uuid import uuid4

import psycopg
import pytest

from fencepost.health.alerts import Alert, AlertKind
from fencepost.store.health import alerts
from fencepost.store.history import deliveries
from fencepost.store.sending import refused_rows, settlements
from fencepost.store.statistics import backlog
from support.dashboard import portal_client
from support.factories import make_deliveries, make_subscription
from support.transitions import roll


@pytest.mark.slow
def test_backlog_gauge_is_estimated_above_the_exact_count_limit(viewer, records, monkeypatch):
    def scrape():
        lines = viewer.get("/metrics").text.splitlines()
        gauges = (line.split('"') for line in lines if line.startswith("fencepost_deliveries{"))
        return {phase: float(value.strip("} ")) for _, phase, value in gauges}

    make_deliveries(records.conn, make_subscription(records.conn), 10_500)
    make_deliveries(
        records.conn, make_subscription(records.conn, state="paused", paused_reason="x"), 3
    )
    exact = {"waiting": 10_503, "held": 3, "sleeping": 0, "down": 0, "on_hold": 0, "in_flight": 0}
    assert scrape() == exact
    assert (
        backlog.read_backlog(records.conn).paused == 3
    )  # although the count of "waiting" has reached its cap
    monkeypatch.setattr(backlog, "MAX_EXACT_BACKLOG_SIZE", 100)
    assert scrape() == exact  # the sample is the whole table
    monkeypatch.setattr(backlog, "BACKLOG_SAMPLE_TABLE_PAGES", 150)
    estimated = scrape()
    assert estimated != exact
    assert estimated == pytest.approx(exact, rel=0.2)


def test_counts_of_missing_key_and_refused_rows_are_not_capped(records, monkeypatch):
    monkeypatch.setattr(settlements, "MAX_ROWS_SAMPLED", 9)
    ids = make_deliveries(records.conn, make_subscription(records.conn), 50)
    settlements.record_missing_encryption_keys(records.conn, dict.fromkeys(ids, "no key"))
    assert [each.count for each in settlements.read_missing_encryption_keys(records.conn)] == [50]
    rows = [uuid4() for _ in range(10_500)]
    refused_rows.record_database_refusals(
        records.conn, "claim", dict.fromkeys(rows, psycopg.DataError("no"))
    )
    assert [each.count for each in refused_rows.read_refused_row_groups(records.conn)] == [10_500]


def test_an_alert_says_when_it_has_not_counted_all_dead_letters(records, monkeypatch):
    monkeypatch.setattr(deliveries, "QUICK_COUNT_CAP", 3)
    ids = records.dead(records.subscription().id, 120)
    records.conn.execute(
        "UPDATE webhook_deliveries SET dead_at = fencepost_now() WHERE id = %s", ids[:1]
    )
    records.discard(ids[0])
    whole = alerts.measure_recent_dead_letters(records.conn)
    assert (whole.value, whole.note) == (119, None)
    monkeypatch.setattr(deliveries, "MAX_ROWS_COUNTED", 109)
    (reading,) = (
        one
        for one in alerts.read_threshold_breaches(records.conn)
        if one.kind == AlertKind.DLQ_GROWING
    )
    now = datetime.now(UTC)
    alert = Alert(uuid4(), reading.kind, None, None, reading.value, reading.note, now, now, None)
    assert alert.summary.startswith("109 or more deliveries")
    assert replace(alert, note=None).summary.startswith("109 deliveries")


def test_fenced_write_count_is_capped_per_subscription(records, monkeypatch):
    monkeypatch.setattr(backlog, "MAX_ROWS_COUNTED", 3)
    ours, theirs = make_subscription(records.conn), make_subscription(records.conn)
    for sub, count in ((ours, 2), (theirs, 5)):
        records.conn.execute(
            "INSERT INTO webhook_fenced_writes"
            " (delivery_id, worker_id, fencing_token, would_write, noted_at)"
            " SELECT unnest(%s::uuid[]), 'w', 1, 'DELIVERED', fencepost_now()",
            (make_deliveries(records.conn, sub, count),),
        )
    roll(records.conn)
    assert backlog.count_fenced_writes(records.conn, ours).count == 2


def test_a_tables_counts_stop_early_only_if_they_are_slow(app, viewer, records, monkeypatch):
    monkeypatch.setattr(deliveries, "QUICK_COUNT_CAP", 3)
    sub = records.subscription(tenant="acme").id
    records.dead(sub, 7)
    records.deliveries(sub, 5)
    customer = portal_client(app, records)
    assert ">7</a>" in viewer.get("/subscriptions").text
    assert ">5</a>" in viewer.get("/tenants").text
    assert "7 events failed" in customer.get("/portal/subscriptions").text

    def time_out(cursor, query, params=None, **options):
        if isinstance(params, dict) and params.get("maximum") == 78:
            query, params = "SELECT pg_sleep(5)", None
        return execute(cursor, query, params, **options)

    execute = psycopg.Cursor.execute
    monkeypatch.setattr(psycopg.Cursor, "execute", time_out)
    monkeypatch.setattr(deliveries, "MAX_ROWS_COUNTED", 77)
    monkeypatch.setattr(deliveries, "COUNT_TIME_LIMIT", "10 ms")
    assert ">3+</a>" in viewer.get("/subscriptions").text
    assert ">3+</a>" in viewer.get("/tenants").text
    assert "Over 3 events failed" in customer.get("/portal/subscriptions").text

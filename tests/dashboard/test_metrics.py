"""The Prometheus metrics at /metrics, and the bundled alert rules."""

import re
from datetime import timedelta

import pytest
from flask.testing import FlaskClient

from fencepost.dashboard.views.probes import SOURCE_GAUGE_HELP_TEXTS
from fencepost.health.alerts import RULE_BY_ALERT_KIND, AlertKind
from fencepost.health.diagnosis import WAIT_PROBLEM_THRESHOLD
from fencepost.store.history.retention import FAR_BEHIND
from fencepost.store.statistics.rollups import compact_minutes_to_hours, read_rollup_progress
from fencepost.worker import metrics as worker_metrics
from support import ROOT
from support.factories import pass_time
from support.manual import runbooks
from support.records import Records
from support.transitions import roll

RULES = (ROOT / "deploy/prometheus/fencepost.rules.yml").read_text(encoding="utf-8")


def read(client: FlaskClient) -> dict[str, float]:
    """Scrape; give each sample by its name and labels."""
    text = client.get("/metrics").text
    samples = re.findall(r"^([a-z_]+(?:\{.*\})?) (\S+)$", text, re.MULTILINE)
    return {name: float(value) for name, value in samples}


def test_metrics_report_totals_from_the_database(viewer: FlaskClient, records: Records) -> None:
    records.conn.execute("UPDATE webhook_rollup_progress SET begun_at = '2020-01-01'")
    records.dead(records.subscription().id, 3)
    roll(records.conn)
    told = read(viewer)
    assert told["fencepost_dead_total"] == told["fencepost_dead_letters"] == 3
    assert told["fencepost_attempts_total"] == told["fencepost_failed_total"] == 3
    assert told['fencepost_deliveries{doing="waiting"}'] == told["fencepost_workers"] == 0
    assert told['fencepost_segment_seconds{quantile="0.99",segment="in_flight"}'] > 0


def test_totals_do_not_decrease_when_rollups_expire(viewer: FlaskClient, records: Records) -> None:
    records.conn.execute("UPDATE webhook_rollup_progress SET begun_at = '2020-01-01'")
    records.dead(records.subscription().id, 3)
    roll(records.conn)
    before = read(viewer)
    pass_time(records.conn, 40 * 24 * 3600.0)
    at = read_rollup_progress(records.conn).fold_before
    assert at is not None
    while not compact_minutes_to_hours(records.conn, before=at, keep=timedelta(days=1)):
        pass
    assert records.value("SELECT count(*) FROM webhook_rollups") == 0  # all have expired
    pass_time(records.conn, 0)  # otherwise the session has expired
    after = read(viewer)
    assert {name: value for name, value in after.items() if name.endswith("_total")} == {
        name: value for name, value in before.items() if name.endswith("_total")
    }


def test_c126_no_metric_is_negative_after_the_clock_is_set_back(
    viewer: FlaskClient, records: Records
) -> None:
    """Ages are differences of two timestamps, so they could become negative."""
    (late, *_) = records.deliveries(records.subscription().id, 3)
    records.send(late, 503)
    records.conn.execute("SELECT webhook_publish('order.paid', '{}')")
    records.beat("node-a-1f")
    roll(records.conn)
    pass_time(records.conn, -3600)
    assert {name: value for name, value in read(viewer).items() if value < 0} == {}


def test_alert_rules_use_only_exported_metrics(viewer: FlaskClient) -> None:
    names = {name.partition("{")[0] for name in read(viewer)}
    names |= {family.name for family in worker_metrics.WORKER_READY_GAUGE.collect()}
    names |= {
        f"fencepost_{name}" for name in SOURCE_GAUGE_HELP_TEXTS
    }  # without a source, they have no line
    assert set(re.findall(r"fencepost_[a-z_]+", RULES)) <= names


@pytest.mark.parametrize("alert", re.findall(r"- alert: (\w+)", RULES))
def test_every_alert_rule_is_in_the_monitoring_guide(alert: str) -> None:
    assert f"| `{alert}` |" in runbooks()


@pytest.mark.parametrize(
    ("metric", "threshold"),
    [
        ("oldest_due_seconds", RULE_BY_ALERT_KIND[AlertKind.QUEUE_OLD].least),
        ("oldest_transaction_seconds", RULE_BY_ALERT_KIND[AlertKind.TRANSACTION_OLD].least),
        ("clock_skew_seconds", RULE_BY_ALERT_KIND[AlertKind.CLOCK_WRONG].least),
        ("source_lag_seconds", RULE_BY_ALERT_KIND[AlertKind.SOURCE_BEHIND].least),
        ("outbox_oldest_seconds", WAIT_PROBLEM_THRESHOLD.total_seconds()),
        ("retention_behind_seconds", FAR_BEHIND.total_seconds()),
    ],
)
def test_bundled_rules_use_the_thresholds_of_doctor_and_alerts(metric, threshold) -> None:
    assert re.findall(rf"\(fencepost_{metric}\) >=? (\d+)", RULES) == [f"{threshold:g}"]

"""Evaluates the alert rules, and stores the resulting alerts."""

import json
from collections.abc import Sequence
from datetime import timedelta
from typing import Any, Final, LiteralString

from psycopg import Connection, sql

from fencepost.deliveries.reasons import REASON_BY_CODE
from fencepost.health import alerts
from fencepost.health.alerts import (
    DLQ_GROWTH_WINDOW,
    RULE_BY_ALERT_KIND,
    Alert,
    AlertKind,
    ThresholdBreach,
)
from fencepost.health.diagnosis import WAIT_PROBLEM_THRESHOLD
from fencepost.health.incidents import NOTIFY_AFTER_FAILING_FOR
from fencepost.health.routes import MIN_CUSTOMERS
from fencepost.store.health.diagnoses import survey_blocked
from fencepost.store.health.status import DatabaseStatus
from fencepost.store.history.deliveries import count_many_in_time
from fencepost.store.installation import checks
from fencepost.store.pruning import delete_batch
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_all, fetch_value
from fencepost.store.statistics.rollups import ALL_SUBSCRIPTIONS_ID
from fencepost.subscriptions.states import Audience, SubscriptionState, causes_told_to

_SQL = load_named_statements(
    "health/alerts.sql", all_subscriptions_id=sql.quote(ALL_SUBSCRIPTIONS_ID)
)

EVALUATION_INTERVAL: Final = timedelta(seconds=20)
"""The time between evaluations of the alert rules, across all workers."""

MAX_NEW_FAILING_ALERTS: Final = 200
"""Per evaluation. Announcing thousands in one batch would delay the worker's requests."""

_CAUSE_DETAILS: Final = json.dumps({code: each.detail for code, each in REASON_BY_CODE.items()})
_RULE_QUERIES: Final = {
    AlertKind.RETRIES_HIGH: _SQL.check_retries_high,
    AlertKind.QUEUE_OLD: _SQL.check_queue_old,
    AlertKind.SUBSCRIPTION_PAUSED: _SQL.check_subscription_paused,
    AlertKind.TENANT_PAUSED: _SQL.check_tenant_paused,
}


def try_lock_for_evaluation(conn: Connection[Any]) -> bool:
    """Take the alert lock for this transaction. Return False if it is held or it is too early."""
    return bool(fetch_value(conn, _SQL.try_lock_for_evaluation)) and is_evaluation_due(conn)


def is_evaluation_due(conn: Connection[Any]) -> bool:
    """Return whether it is time to evaluate the alert rules again."""
    return bool(fetch_value(conn, _SQL.is_evaluation_due, {"interval": EVALUATION_INTERVAL}))


def read_threshold_breaches(conn: Connection[Any]) -> Sequence[ThresholdBreach]:
    """Return the measurements that have reached their thresholds, except failing subscriptions."""
    status = DatabaseStatus(conn)
    facts = {"oldest_event_at": status.oldest_event and status.oldest_event.created_at}
    dead = measure_recent_dead_letters(conn)
    readings = [dead] if dead.value >= RULE_BY_ALERT_KIND[dead.kind].least else []
    readings += [
        ThresholdBreach(kind, *row)
        for kind, query in _RULE_QUERIES.items()
        for row in conn.execute(query, _rule_query_params(kind) | facts).fetchall()
    ]
    worst = max(status.running_workers, key=lambda each: each.clock_skew, default=None)
    if worst and worst.clock_skew >= RULE_BY_ALERT_KIND[AlertKind.CLOCK_WRONG].least:
        readings.append(
            ThresholdBreach(AlertKind.CLOCK_WRONG, None, worst.clock_skew, worst.worker_id)
        )
    readings += alerts.find_blocked_delivery_breaches(survey_blocked(conn))
    for source in status.sources:
        readings += alerts.find_source_breaches(source)
    readings += alerts.find_forgotten_holds(status.holds, status.now)
    readings += (
        ThresholdBreach(AlertKind.TOKEN_EXPIRING, token.id, 0, str(token))
        for token in status.expiring_tokens
    )
    age = checks.oldest_transaction_age(conn)
    if age >= RULE_BY_ALERT_KIND[AlertKind.TRANSACTION_OLD].least:
        readings.append(ThresholdBreach(AlertKind.TRANSACTION_OLD, None, age))
    if jobs := status.failing_jobs:
        note = "; ".join(f"{job} ({worker.failing_jobs[job]})" for job, worker in jobs.items())
        readings.append(ThresholdBreach(AlertKind.JOB_FAILING, None, len(jobs), note))
    return readings


def count_recent_dead_letters(conn: Connection[Any], limit: int) -> tuple[int, int]:
    """Count what ``dlq.growing`` measures in at most ``limit`` rows. Also return the rows read."""
    params = {"death_window": DLQ_GROWTH_WINDOW, "maximum": limit}
    ((count, rows_read),) = conn.execute(_SQL.count_recent_dead_letters, params)
    return count, rows_read


def measure_recent_dead_letters(conn: Connection[Any]) -> ThresholdBreach:
    """Return the reading of ``dlq.growing``, also below its threshold."""
    (count, rows_read), cap = count_many_in_time(
        conn, lambda cap: count_recent_dead_letters(conn, cap + 1), lambda counts: counts[1]
    )
    note = "or more" if rows_read > cap else None
    return ThresholdBreach(AlertKind.DLQ_GROWING, None, float(min(count, cap)), note)


def open_and_close_alerts(
    conn: Connection[Any], breaches: Sequence[ThresholdBreach]
) -> Sequence[Alert]:
    """Update the alerts from the readings and incidents, and return those that opened or closed.

    Call this in the transaction of ``try_lock_for_evaluation``. A period without workers can only
    be detected afterwards, so its alert opens and closes in the same call.
    """
    worker_gap = conn.execute(
        _SQL.find_period_without_workers, _rule_query_params(AlertKind.WORKERS_GONE)
    ).fetchone()
    params = {
        "kinds": list(RULE_BY_ALERT_KIND),
        "opens_after": [rule.opens_after for rule in RULE_BY_ALERT_KIND.values()],
        "closes_after": [rule.closes_after for rule in RULE_BY_ALERT_KIND.values()],
        "wrong_kinds": [reading.kind for reading in breaches],
        "subscription_ids": [
            reading.subscription_id or ALL_SUBSCRIPTIONS_ID for reading in breaches
        ],
        "values": [float(reading.value) for reading in breaches],
        "notes": [reading.note for reading in breaches],
        "beginnings": [reading.since for reading in breaches],
        "tell_after": NOTIFY_AFTER_FAILING_FOR,
        "cause_details": _CAUSE_DETAILS,
        "max_new": MAX_NEW_FAILING_ALERTS,
    }
    told_offs = causes_told_to(Audience.OPERATOR, SubscriptionState.OFF)
    changed = _fetch_alerts_by_query(conn, _SQL.insert_turned_off_alerts, {"told_offs": told_offs})
    changed += _fetch_alerts_by_query(conn, _SQL.open_and_close_alerts, params)
    if worker_gap is not None:
        params = {"kind": AlertKind.WORKERS_GONE, "since": worker_gap[0], "until": worker_gap[1]}
        changed += _fetch_alerts_by_query(conn, _SQL.insert_closed_alert, params)
    return changed


def read_open_alerts(conn: Connection[Any]) -> Sequence[Alert]:
    """Return the open alerts, oldest first."""
    return _fetch_alerts_by_query(conn, _SQL.read_open_alerts, {"kinds": list(RULE_BY_ALERT_KIND)})


def list_alerts(conn: Connection[Any], *, limit: int = 100) -> Sequence[Alert]:
    """List open alerts, then closed ones, newest first."""
    return _fetch_alerts_by_query(
        conn, _SQL.list_alerts, {"kinds": list(RULE_BY_ALERT_KIND), "limit": limit}
    )


def delete_old_alerts(conn: Connection[Any], *, keep: timedelta) -> bool:
    """Delete a batch of the alerts that closed more than ``keep`` ago."""
    return delete_batch(conn, _SQL.delete_old_alerts, keep=keep)


def _rule_query_params(kind: AlertKind) -> dict[str, object]:
    return {
        "kind": kind,
        "late": WAIT_PROBLEM_THRESHOLD,
        "many": MIN_CUSTOMERS,
        "least": RULE_BY_ALERT_KIND[kind].least,
        "among": RULE_BY_ALERT_KIND[kind].among,
        "figures_window": alerts.RATE_MEASUREMENT_WINDOW,
        "told_pauses": causes_told_to(Audience.OPERATOR, SubscriptionState.PAUSED),
    }


def _fetch_alerts_by_query(
    conn: Connection[Any], query: LiteralString, params: dict[str, Any]
) -> list[Alert]:
    return fetch_all(conn, _alert_from_row, query, params, prepare=False)


def _alert_from_row(*, kind: str, **columns: Any) -> Alert:  # noqa: ANN401 - a row
    has_other_id = kind in {
        AlertKind.DELIVERIES_BLOCKED,
        AlertKind.SENDING_ON_HOLD,
        AlertKind.TOKEN_EXPIRING,
    }
    if has_other_id or AlertKind(kind).is_about_source:
        columns["subscription_id"] = None
    return Alert(kind=AlertKind(kind), **columns)

"""Evaluates the alert rules, and stores the resulting alerts."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from functools import cache
from typing import Any, Final, LiteralString
from uuid import UUID

from psycopg import Connection, OperationalError, sql
from psycopg.rows import kwargs_row

from fencepost.deliveries.reasons import reason_of
from fencepost.health import alerts
from fencepost.health.alerts import DEATH_WINDOW, RULES, Alert, AlertKind, Reading
from fencepost.health.incidents import TELL_AFTER
from fencepost.models import SILENT_AFTER
from fencepost.stats.figures import OURS
from fencepost.store.fleet.nodes import NodeHealth, Problem, Reached
from fencepost.store.health.diagnoses import read_survey
from fencepost.store.installation import checks
from fencepost.store.lists import fetch_value
from fencepost.store.queries import load
from fencepost.store.relay.sources import list_sources
from fencepost.store.sending import workers
from fencepost.store.statistics.rollups import EVERYTHING

_SQL = load("health/alerts.sql")

INTERVAL: Final = timedelta(seconds=20)
"""The time between evaluations, across all workers."""

_RULE_QUERIES: Final = {
    AlertKind.DLQ_GROWING: _SQL.dlq_growing,
    AlertKind.RETRIES_HIGH: _SQL.retries_high,
    AlertKind.QUEUE_OLD: _SQL.queue_old,
    AlertKind.SUBSCRIPTION_PAUSED: _SQL.subscription_paused,
    AlertKind.TENANT_PAUSED: _SQL.tenant_paused,
    AlertKind.CLOCK_WRONG: _SQL.clock_wrong,
}


def take_alerts(conn: Connection[Any]) -> bool:
    """Take the alert lock for this transaction. Return False if it is held or nothing is due."""
    return bool(fetch_value(conn, _SQL.take_alerts)) and is_due(conn)


def is_due(conn: Connection[Any]) -> bool:
    """Return whether the next evaluation is due."""
    return bool(fetch_value(conn, _SQL.is_due, {"interval": INTERVAL}))


def read_wrong(conn: Connection[Any]) -> Sequence[Reading]:
    """Return every measurement that is at or above its threshold right now."""
    readings = [
        Reading(kind, *row)
        for kind in _RULE_QUERIES
        for row in conn.execute(_composed(kind), _params(kind)).fetchall()
    ]
    readings += _read_failing(conn)
    readings += alerts.readings_of(read_survey(conn, maximum=None))
    for source in list_sources(conn):
        readings += alerts.readings_of_source(source)
    age = checks.oldest_transaction(conn)
    if age >= RULES[AlertKind.TRANSACTION_OLD].least:
        readings.append(Reading(AlertKind.TRANSACTION_OLD, None, age))
    if jobs := workers.list_failing_jobs(conn):
        note = "; ".join(f"{job.name} ({job.error})" for job in jobs)
        readings.append(Reading(AlertKind.JOB_FAILING, None, len(jobs), note))
    return readings


def _read_failing(conn: Connection[Any]) -> Sequence[Reading]:
    query = sql.SQL(_SQL.subscription_failing).format(is_lasting=sql.SQL(_SQL.is_lasting))
    rows = conn.execute(query, {"tell_after": TELL_AFTER}).fetchall()
    return [
        Reading(AlertKind.SUBSCRIPTION_FAILING, id_, share, reason_of(cause).detail, since)
        for id_, share, cause, since in rows
    ]


def read_wrong_nodes(reached: Reached) -> Sequence[Reading]:
    """Return the readings of node problems for which this node keeps the alert.

    New alerts are raised by the first node that is reachable and has workers, normally the owner.
    An open alert stays with the node that opened it.
    """
    nodes = reached.read_health()
    first = next((one.node for one in nodes if one.status and one.status.workers), None)
    is_first = first is None or first.is_here
    held_by: dict[tuple[str, UUID], set[str]] = {}
    for name, conn in reached.conns.items():
        with suppress(OperationalError):
            for alert in conn.execute(_SQL.list_about_nodes):
                held_by.setdefault(alert, set()).add(name)
    readings = []
    for one in nodes:
        for problem in one.problems:
            kind = AlertKind(f"node.{problem}")
            holders = held_by.get((kind, one.node.id), set())
            is_implied = problem is Problem.STALE and nodes[0].status is None  # the owner is down
            if reached.fleet.here.name in holders or (is_first and not holders and not is_implied):
                readings.append(Reading(kind, one.node.id, _measure(one, problem), one.node.name))
    return readings


def _measure(one: NodeHealth, problem: Problem) -> float:
    if problem is Problem.WAL_HELD and one.slot:
        return float(one.slot.wal_bytes)
    return (one.status.mark_age or 0.0) if problem is Problem.STALE and one.status else 0.0


def follow(conn: Connection[Any], wrong: Sequence[Reading]) -> Sequence[Alert]:
    """Update the alerts from all current readings, and return those that opened or closed.

    Call this in the transaction of ``take_alerts``. A period without workers can only be detected
    afterwards, so its alert opens and closes in the same call.
    """
    gone = conn.execute(_SQL.workers_gone, _params(AlertKind.WORKERS_GONE)).fetchone()
    params = {
        "kinds": list(RULES),
        "opens_after": [rule.opens_after for rule in RULES.values()],
        "closes_after": [rule.closes_after for rule in RULES.values()],
        "wrong_kinds": [reading.kind for reading in wrong],
        "subscription_ids": [reading.subscription_id or EVERYTHING for reading in wrong],
        "values": [float(reading.value) for reading in wrong],
        "notes": [reading.note for reading in wrong],
        "beginnings": [reading.since for reading in wrong],
    }
    changed = _fetch(conn, _SQL.follow, params)
    if gone is not None:
        params = {"kind": AlertKind.WORKERS_GONE, "since": gone[0], "until": gone[1]}
        changed += _fetch(conn, _SQL.note_past, params)
    return changed


def read_open(conn: Connection[Any]) -> Sequence[Alert]:
    """Return the open alerts, oldest first."""
    return _fetch(conn, _SQL.read_open, {"kinds": list(RULES)})


def list_alerts(conn: Connection[Any], *, limit: int = 100) -> Sequence[Alert]:
    """List open alerts, then closed ones, newest first."""
    return _fetch(conn, _SQL.list_alerts, {"kinds": list(RULES), "limit": limit})


def forget_alerts(conn: Connection[Any], *, keep: timedelta) -> None:
    """Delete alerts that closed more than ``keep`` ago."""
    conn.execute(_SQL.forget_alerts, {"keep": keep})


def _params(kind: AlertKind) -> dict[str, object]:
    return {
        "least": RULES[kind].least,
        "among": RULES[kind].among,
        "figures_window": alerts.FIGURES_WINDOW,
        "death_window": DEATH_WINDOW,
        "maximum": alerts.MAX_COUNTED,
        "silence": SILENT_AFTER,
    }


@cache
def _composed(kind: AlertKind) -> sql.Composed:
    return sql.SQL(_RULE_QUERIES[kind]).format(
        ours=OURS,
        everything=EVERYTHING,
        is_ours=sql.SQL(_SQL.is_ours),
        waits_with_tenant=sql.SQL(load("sending/leases.sql").waits_with_tenant),
    )


def _fetch(conn: Connection[Any], query: LiteralString, params: dict[str, Any]) -> list[Alert]:
    everything = sql.Literal(EVERYTHING)
    columns = sql.SQL(_SQL.columns).format(everything=everything)
    composed = sql.SQL(query).format(columns=columns, everything=everything)
    with conn.cursor(row_factory=kwargs_row(_alert)) as cur:
        found = cur.execute(composed, params).fetchall()
    if not found or fetch_value(conn, _SQL.is_confined):  # tenants do not learn about nodes
        return found
    here = fetch_value(conn, _SQL.read_this_node)
    return [
        replace(one, node=one.note, subscription_id=None)
        if one.kind.is_about_node
        else replace(one, node=here)
        for one in found
    ]


def _alert(*, kind: str, **columns: Any) -> Alert:  # noqa: ANN401 - a row
    if kind == AlertKind.DELIVERIES_BLOCKED or AlertKind(kind).is_about_source:
        columns["subscription_id"] = None
    return Alert(kind=AlertKind(kind), **columns)

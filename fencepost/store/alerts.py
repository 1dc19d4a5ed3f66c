"""Alerts: what is wrong now, read cheaply, and what became of it since the last look."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta
from functools import cache
from typing import Any, Final, LiteralString

from psycopg import Connection, sql
from psycopg.rows import kwargs_row, scalar_row

from fencepost.deliveries.models import SILENT_AFTER
from fencepost.stats.alerts import (
    DEATH_WINDOW,
    FIGURES_WINDOW,
    MOST_COUNTED,
    RULES,
    Alert,
    AlertKind,
    Reading,
)
from fencepost.stats.figures import OURS
from fencepost.store import health
from fencepost.store.queries import load
from fencepost.store.rollups import EVERYTHING

_SQL = load("alerts.sql")

INTERVAL: Final = timedelta(seconds=30)
"""Between two looks, over all workers."""

_READ: Final = {
    AlertKind.DLQ_GROWING: _SQL.dlq_growing,
    AlertKind.RETRIES_HIGH: _SQL.retries_high,
    AlertKind.QUEUE_OLD: _SQL.queue_old,
    AlertKind.SUBSCRIPTION_FAILING: _SQL.subscription_failing,
    AlertKind.SUBSCRIPTION_PAUSED: _SQL.subscription_paused,
    AlertKind.CLOCK_WRONG: _SQL.clock_wrong,
}


def take_alerts(conn: Connection[Any]) -> bool:
    """Become the one worker that looks, until the transaction ends.

    Returns:
        False: another is it, or the last look was a moment ago.
    """
    with conn.cursor(row_factory=scalar_row) as cur:
        return bool(cur.execute(_SQL.take_alerts).fetchone()) and is_due(conn)


def is_due(conn: Connection[Any]) -> bool:
    """Tell whether it is time to look again."""
    with conn.cursor(row_factory=scalar_row) as cur:
        return bool(cur.execute(_SQL.is_due, {"interval": INTERVAL}).fetchone())


def read_wrong(conn: Connection[Any]) -> Sequence[Reading]:
    """Find everything that is wrong at this moment, however short it has been."""
    found = [
        Reading(kind, *row)
        for kind in _READ
        for row in conn.execute(_composed(kind), _params(kind)).fetchall()
    ]
    age = health.oldest_transaction(conn)
    if age >= RULES[AlertKind.TRANSACTION_OLD].least:
        found.append(Reading(AlertKind.TRANSACTION_OLD, None, age))
    return found


def follow(conn: Connection[Any], wrong: Sequence[Reading]) -> Sequence[Alert]:
    """Note what is wrong, and what is well again.

    Args:
        conn: in the transaction of ``take_alerts``; the caller commits.
        wrong: from ``read_wrong``: all of it.

    Returns:
        The alerts that opened or closed with this look, and a stretch of time without any
        worker, which opens and closes at once: nobody could say so while it lasted.
    """
    gone = conn.execute(_SQL.workers_gone, _params(AlertKind.WORKERS_GONE)).fetchone()
    params = {
        "kinds": list(RULES),
        "opens_after": [rule.opens_after for rule in RULES.values()],
        "closes_after": [rule.closes_after for rule in RULES.values()],
        "wrong_kinds": [one.kind for one in wrong],
        "subscription_ids": [one.subscription_id or EVERYTHING for one in wrong],
        "values": [one.value for one in wrong],
        "notes": [one.note for one in wrong],
    }
    changed = _fetch(conn, _SQL.follow, params)
    if gone is not None:
        params = {"kind": AlertKind.WORKERS_GONE, "since": gone[0], "until": gone[1]}
        changed += _fetch(conn, _SQL.note_past, params)
    return changed


def read_open(conn: Connection[Any]) -> Sequence[Alert]:
    """Read the alerts that are open, the oldest first."""
    return _fetch(conn, _SQL.read_open, {"kinds": list(RULES)})


def list_alerts(conn: Connection[Any], *, limit: int = 100) -> Sequence[Alert]:
    """List alerts: first those that are open, then the others, the latest first."""
    return _fetch(conn, _SQL.list_alerts, {"kinds": list(RULES), "limit": limit})


def forget_alerts(conn: Connection[Any], *, keep: timedelta) -> None:
    """Drop the alerts that closed long ago."""
    conn.execute(_SQL.forget_alerts, {"keep": keep})


def _params(kind: AlertKind) -> dict[str, object]:
    return {
        "least": RULES[kind].least,
        "among": RULES[kind].among,
        "figures_window": FIGURES_WINDOW,
        "death_window": DEATH_WINDOW,
        "most": MOST_COUNTED,
        "silence": SILENT_AFTER,
    }


@cache
def _composed(kind: AlertKind) -> sql.Composed:
    """Write into a reading whose attempts it is about, and which cells are of our own events."""
    whose = _SQL.of_each if kind is AlertKind.SUBSCRIPTION_FAILING else _SQL.of_everything
    everything = sql.Literal(EVERYTHING)
    attempts = sql.SQL(_SQL.attempts).format(
        ours=OURS, whose=sql.SQL(whose).format(everything=everything)
    )
    return sql.SQL(_READ[kind]).format(attempts=attempts)


def _fetch(conn: Connection[Any], query: LiteralString, params: dict[str, Any]) -> list[Alert]:
    everything = sql.Literal(EVERYTHING)
    columns = sql.SQL(_SQL.columns).format(everything=everything)
    composed = sql.SQL(query).format(columns=columns, everything=everything)
    with conn.cursor(row_factory=kwargs_row(_alert)) as cur:
        return cur.execute(composed, params).fetchall()


def _alert(*, kind: str, **columns: Any) -> Alert:  # noqa: ANN401 - a row
    return Alert(kind=AlertKind(kind), **columns)

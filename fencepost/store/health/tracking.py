"""Keeps the incidents up to date with the trail, and pauses the endpoints that keep failing.

Incidents are derived from the trail alone, so it does not matter which worker or version made an
attempt, or whether it crashed afterwards. Call ``update_incidents`` in the transaction of
``try_lock_incidents``.
"""

from __future__ import annotations

import json
import secrets
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import cache
from typing import Any, Final, LiteralString
from uuid import UUID

from psycopg import Connection, sql
from psycopg.rows import args_row

from fencepost.deliveries.reasons import REASON_BY_CODE, ResponsibleParty
from fencepost.health import incidents
from fencepost.health.incidents import (
    AttemptOutcome,
    Incident,
    IncidentHistoryStep,
    MinuteOutcomeCounts,
    SubscriptionSnapshot,
)
from fencepost.publish import uuid7
from fencepost.store.health.incidents import INCIDENT_COLUMN_NAMES, fetch_incidents_by_query
from fencepost.store.lists import affected_by_incident_sql, fetch_column, fetch_value
from fencepost.store.queries import (
    encode_text_array,
    encode_timestamp_array,
    encode_uuid_array,
    load_named_statements,
)

_SQL = load_named_statements("health/tracking.sql")

TRAIL_ROWS_PER_BATCH = 50_000
"""Trail rows per batch. A batch may be larger, because it never splits a transaction."""

_MAX_XID: Final = 2**63 - 1
_RECEIVER_FAULT_CODES: Final = [
    code for code, reason in REASON_BY_CODE.items() if reason.whose is ResponsibleParty.RECEIVER
]
_COLUMNS_SKIPPED_BY_UPSERT: Final = frozenset(
    {
        "id",
        "subscription_id",
        "tenant",
        "began_at",
        "first_failure_id",
        "first_failure_seq",
        "told_at",
    }
)
"""The columns that updating an incident leaves unchanged. Only notices.py sets ``told_at``."""


@dataclass(frozen=True, slots=True)
class IncidentUpdateResult:
    """What a batch of trail rows caused: new steps in incident histories, and new pauses."""

    is_caught_up: bool
    steps: Sequence[IncidentHistoryStep] = ()
    paused: Sequence[UUID] = ()


def try_lock_incidents(conn: Connection[Any]) -> bool:
    """Take the incident and notice lock for this transaction. Return False if it is held."""
    return bool(fetch_value(conn, _SQL.take_incidents))


def update_incidents(conn: Connection[Any], *, worker_id: str) -> IncidentUpdateResult:
    """Apply the next batch of attempt outcomes to the incidents, and timeouts once caught up."""
    conn.execute(load_named_statements("statistics/rollups.sql").pin_plan)
    conn.execute(
        _SQL.restart_after_restore.format(
            is_restored=load_named_statements("statistics/rollups.sql").is_restored
        )
    )
    ((upto, pending, stop, now),) = conn.execute(_SQL.read_batch, {"rows": TRAIL_ROWS_PER_BATCH})
    is_caught_up = stop is None
    params = {
        "upto": upto,
        "pending": pending,
        "stop": stop or _MAX_XID,
        "causes": _RECEIVER_FAULT_CODES,
    }
    outcomes = _read_attempt_outcomes(conn, params)
    conn.execute(_SQL.unpin_plan)
    if is_caught_up:
        for id_ in fetch_column(conn, _SQL.list_to_review, {"now": now}):
            outcomes.setdefault(id_, [])
    if not outcomes:
        return IncidentUpdateResult(is_caught_up)
    as_of = now if is_caught_up else None
    records = _apply_outcomes_to_incidents(conn, outcomes, as_of)
    _save_incidents(conn, records)
    complete = fetch_incidents_by_query(
        conn, _expand_sql_fragments(_SQL.list_complete), {"subs": encode_uuid_array(outcomes)}
    )
    for incident in complete:
        incident.mark_no_events_missing(now)
    _save_incidents(conn, complete)
    paused = _pause_failing_subscriptions(conn, records, worker_id) if is_caught_up else ()
    steps = [step for record in records for step in record.steps]
    return IncidentUpdateResult(is_caught_up, steps, paused)


def _read_attempt_outcomes(
    conn: Connection[Any], params: Mapping[str, Any]
) -> dict[UUID, list[AttemptOutcome]]:
    """Return each subscription's outcomes by time. At equal times, a success comes last."""
    with conn.cursor(row_factory=args_row(AttemptOutcome), binary=True) as cur:
        rows = cur.execute(_SQL.read_outcomes, params, prepare=False).fetchall()
    outcomes: dict[UUID, list[AttemptOutcome]] = {}
    for row in sorted(rows, key=lambda row: (row.at, row.cause is None)):
        endpoint_outcomes = outcomes.setdefault(row.subscription_id, [])
        if row.attempts:
            endpoint_outcomes.append(row)
    return outcomes


def _apply_outcomes_to_incidents(
    conn: Connection[Any], outcomes: Mapping[UUID, Sequence[AttemptOutcome]], now: datetime | None
) -> list[Incident]:
    """Apply outcomes and return the changed incidents, as of ``now`` or else the last outcome."""
    params = {"subs": encode_uuid_array(outcomes)}
    with conn.cursor(row_factory=args_row(SubscriptionSnapshot), binary=True) as cur:
        endpoints = cur.execute(_expand_sql_fragments(_SQL.read_endpoints), params).fetchall()
    open_incidents = fetch_incidents_by_query(
        conn, _expand_sql_fragments(_SQL.read_current), params
    )
    current = {incident.subscription_id: incident for incident in open_incidents}
    without_incident = {id_: outcomes[id_] for id_ in outcomes.keys() - current}
    earlier_successes = _read_successes_before_failure(conn, without_incident)
    records = []
    for endpoint in endpoints:
        endpoint_outcomes = outcomes[endpoint.id]
        if not (now or endpoint_outcomes):
            continue
        records += incidents.apply_attempt_outcomes(
            current.get(endpoint.id),
            endpoint,
            endpoint_outcomes,
            now=now or endpoint_outcomes[-1].at,
            new_id=_new_incident_id,
            earlier=earlier_successes[endpoint.id],
        )
    return records


def _read_successes_before_failure(
    conn: Connection[Any], outcomes: Mapping[UUID, Sequence[AttemptOutcome]]
) -> defaultdict[UUID, list[MinuteOutcomeCounts]]:
    """Return the successes per minute shortly before each subscription's first failure."""
    first_failure_at: dict[UUID, datetime] = {}
    for id_, endpoint_outcomes in outcomes.items():
        if failures := [outcome.at for outcome in endpoint_outcomes if outcome.cause]:
            first_failure_at[id_] = failures[0]
    minutes = defaultdict(list)
    if first_failure_at:
        params = {
            "subs": encode_uuid_array(first_failure_at),
            "times": encode_timestamp_array(first_failure_at.values()),
            "recent": incidents.FAILURE_RATE_WINDOW,
        }
        for id_, start, delivered in conn.execute(_SQL.read_earlier_minutes, params):
            minutes[id_].append(MinuteOutcomeCounts(start, 0, delivered, 0))
    return minutes


def _new_incident_id(at: datetime) -> UUID:
    return uuid7(int(at.timestamp() * 1000), secrets.token_bytes(10))


def _save_incidents(conn: Connection[Any], records: Sequence[Incident]) -> None:
    if never_opened_ids := [
        record.id for record in records if record.closed_at and not record.opened_at
    ]:
        conn.execute(_SQL.delete_records, {"ids": encode_uuid_array(never_opened_ids)})
    if to_save := [record for record in records if record.opened_at or not record.closed_at]:
        rows = [
            {name: getattr(record, name) for name in INCIDENT_COLUMN_NAMES} for record in to_save
        ]
        conn.execute(
            _expand_sql_fragments(_SQL.write_records), {"records": json.dumps(rows, default=str)}
        )
        append_incident_history(conn, [step for record in to_save for step in record.steps])


def append_incident_history(conn: Connection[Any], steps: Collection[IncidentHistoryStep]) -> None:
    """Append steps to their incidents' histories."""
    if steps:
        params = {
            "ids": encode_uuid_array(step.incident_id for step in steps),
            "times": encode_timestamp_array(step.at for step in steps),
            "kinds": encode_text_array(step.kind for step in steps),
            "notes": encode_text_array(step.note for step in steps),
        }
        conn.execute(_SQL.add_steps, params)


def _pause_failing_subscriptions(
    conn: Connection[Any], records: Sequence[Incident], worker_id: str
) -> Sequence[UUID]:
    due = [record for record in records if record.auto_pause_reason_if_due]
    if not due:
        return ()
    params = {
        "worker_id": worker_id,
        "subs": encode_uuid_array(record.subscription_id for record in due),
        "reasons": encode_text_array(record.auto_pause_reason_if_due for record in due),
        "resumes": encode_timestamp_array(record.resumed_at for record in due),
    }
    return fetch_column(conn, _SQL.pause_failing, params)


def unsettle_incidents_after_move(conn: Connection[Any], tenant: str) -> None:
    """Mark a moved tenant's incidents as unsettled again if they still have missing events.

    They may have been settled before the tenant's dead letters arrived on this node.
    """
    conn.execute(_expand_sql_fragments(_SQL.unsettle), {"tenant": tenant})


def delete_old_incidents(conn: Connection[Any], *, keep: timedelta) -> None:
    """Delete old incidents, and those of removed tenants."""
    conn.execute(_SQL.forget_incidents, {"keep": keep})


@cache
def _expand_sql_fragments(statement: LiteralString) -> sql.Composed:
    updated_columns = [
        name for name in INCIDENT_COLUMN_NAMES if name not in _COLUMNS_SKIPPED_BY_UPSERT
    ]
    assignments = [
        sql.SQL("{0} = excluded.{0}").format(sql.Identifier(name)) for name in updated_columns
    ]
    return sql.SQL(statement).format(
        columns=sql.SQL(", ").join(map(sql.Identifier, INCIDENT_COLUMN_NAMES)),
        assignments=sql.SQL(", ").join(assignments),
        is_ours=sql.SQL(load_named_statements("health/alerts.sql").is_ours),
        is_missing=sql.SQL(_SQL.is_missing).format(touched=affected_by_incident_sql("i.{}")),
    )

"""Backfills: replays that create the deliveries of events that a subscription missed."""

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any, Final
from uuid import UUID

import psycopg
from psycopg import Connection, sql
from psycopg.rows import tuple_row
from psycopg.types.json import Jsonb

from fencepost.deliveries.filters import format_time_bound
from fencepost.deliveries.replay_pacing import Part
from fencepost.errors import InvalidInputError
from fencepost.events import glob_to_sql_like
from fencepost.models import Replay, Subscription
from fencepost.store.configuration.subscriptions import get_subscription
from fencepost.store.history.audit import require_transaction, validate_action_reason
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_value, read_database_time
from fencepost.store.sending import bulk
from fencepost.store.sending.bulk import MISSED_SINCE_FILTER_KEY

_PASSED_BY_SQL = load_named_statements(
    "health/accounts.sql", patterns_while_off="%(drafted_patterns)s::text[]"
)
_SQL = load_named_statements(
    "sending/backfills.sql",
    off_periods_join=_PASSED_BY_SQL.off_periods_join,
    was_meant_for_subscription=_PASSED_BY_SQL.was_meant_for_subscription,
    can_be_sent_now=_PASSED_BY_SQL.can_be_sent_now,
)

BACKFILL_EVENTS_PER_BATCH: Final = 1000
"""How many events one batch of a backfill scans for missing deliveries."""
_PASSED_BY_FILTER_KEY: Final = "passed_by"


def draft_backfill(
    conn: Connection[Any],
    subscription_id: UUID,
    since: datetime,
    until: datetime | None = None,
    *,
    types_while_off: Sequence[str] = (),
    reason: str | None = None,
    rate: float | None = None,
    actor: str,
) -> Replay:
    """Draft a replay of the events that a subscription would get today but has no delivery for.

    With ``types_while_off``, it sends what passed the subscription by while it had those event
    types. That includes alerts, and events that were addressed to it.
    """
    sub = get_subscription(conn, subscription_id)
    if until is not None and until < since:
        raise InvalidInputError("until", "the end of the period is before its start")
    stored_filter = {
        "sub": [str(sub.id)],
        "type": list(types_while_off or sub.event_types),
        MISSED_SINCE_FILTER_KEY: format_time_bound(since),
        "to": format_time_bound(until or read_database_time(conn)),
    }
    if types_while_off:
        stored_filter[_PASSED_BY_FILTER_KEY] = ["1"]
    return _store_backfill_draft(conn, sub, stored_filter, reason, rate, actor=actor)


def redraft_backfill(conn: Connection[Any], original: Replay, *, actor: str) -> Replay:
    """Draft a backfill of what an earlier one has not sent, with its period, reason and rate."""
    sub = get_subscription(conn, UUID(original.filter["sub"][0]))
    return _store_backfill_draft(
        conn, sub, original.filter, original.reason, original.rate_per_second, actor=actor
    )


def _store_backfill_draft(
    conn: Connection[Any],
    sub: Subscription,
    stored_filter: Mapping[str, list[str]],
    reason: str | None,
    rate: float | None,
    *,
    actor: str,
) -> Replay:
    require_transaction(conn)
    params = _backfill_sql_params(sub, stored_filter) | {
        "filter": Jsonb(stored_filter),
        "reason": validate_action_reason(reason),
        "rate": bulk.validate_replay_rate(rate),
        "actor": actor,
        "drafted_by_tenant": None,
    }
    events = {
        "wanted_query": _wanted_events_sql(stored_filter, _SQL.backfill_range_condition),
        "wanted_misdated_query": _wanted_events_sql(stored_filter, _SQL.is_event_misdated),
    }
    return bulk.store_draft(conn, Replay, _SQL.draft_backfill, params, **events)


def _wanted_events_sql(stored_filter: Mapping[str, list[str]], id_range: str) -> sql.Composed:
    query = (
        _SQL.passed_by_events_query
        if _PASSED_BY_FILTER_KEY in stored_filter
        else _SQL.wanted_events_query
    )
    return sql.SQL(query).format(range_condition=sql.SQL(id_range))


def _backfill_sql_params(
    sub: Subscription, stored_filter: Mapping[str, list[str]]
) -> dict[str, object]:
    return {
        "subscription_id": sub.id,
        "passed_by": sub.id,
        "tenant": sub.tenant,
        "patterns": [glob_to_sql_like(glob) for glob in sub.event_types],
        "drafted_patterns": [glob_to_sql_like(glob) for glob in stored_filter["type"]],
        "since": bulk.read_time_in_stored_filter(stored_filter, MISSED_SINCE_FILTER_KEY),
        "until": bulk.read_time_in_stored_filter(stored_filter, "to"),
    }


def run_backfill_batch(conn: Connection[Any], replay: Replay, part: Part, limit: int) -> None:
    """Make and hand over a backfill's next deliveries, up to the confirmed count.

    It first lists those that an earlier backfill has withdrawn.
    If it is locked out, it makes none, and the part's next turn tries again.
    """
    wanted_query = _wanted_events_sql(replay.filter, _SQL.no_condition)
    list_withdrawn = sql.SQL(_SQL.list_withdrawn_into_queue).format(wanted_query=wanted_query)
    query = sql.SQL(_SQL.run_backfill_batch).format(
        range_condition=sql.SQL(_SQL.backfill_range_condition), wanted_query=wanted_query
    )
    remaining = part.eligible - part.listed
    params: dict[str, object] = {
        "replay_id": replay.id,
        "subscription_id": part.subscription_id,
        "drafted_at": replay.created_at,
        "drafted_by_tenant": replay.tenant,
        "remaining": remaining,
        "limit": min(limit, remaining),
        "looks": BACKFILL_EVENTS_PER_BATCH,
    }
    try:
        with conn.transaction(), conn.cursor(row_factory=tuple_row) as cur:
            conn.execute(_SQL.lock_discard_rules)
            conn.execute(_SQL.lock_backfill_subscription, params)
            sub = get_subscription(conn, part.subscription_id, with_removed=True)
            params |= _backfill_sql_params(sub, replay.filter)
            is_of_incident = _PASSED_BY_FILTER_KEY in replay.filter
            if is_of_incident and conn.execute(_SQL.is_any_event_awaiting_fan_out, params).rowcount:
                return
            if not part.listed and (withdrawn := conn.execute(list_withdrawn, params).rowcount):
                part.record_listing(withdrawn, is_last=withdrawn == remaining)
                return
            params["after"] = fetch_value(conn, _SQL.read_backfill_cursor, params) or UUID(int=0)
            # Do not prepare the statement: the right index depends on the tenant.
            ((made, is_through, is_last),) = cur.execute(query, params, prepare=False)
    except psycopg.errors.LockNotAvailable:
        return
    part.record_listing(made, is_last=is_last)
    part.record_handover(made, replay.rate_per_second)
    part.has_more_now |= is_through and not is_last

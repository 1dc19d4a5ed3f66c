"""Keeps the incidents up to date with the trail, and pauses the endpoints that keep failing.

Incidents are derived from the trail alone, so it does not matter which worker made an attempt,
or whether it crashed afterwards. Call ``update_incidents`` in the transaction of
``try_lock_incidents``.
"""

import secrets
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Final, NamedTuple
from uuid import UUID

from psycopg import Connection
from psycopg.errors import QueryCanceled
from psycopg.rows import args_row

from fencepost.deliveries.reasons import RECEIVER_FAULT_CODES
from fencepost.health import incidents
from fencepost.health.account import Account
from fencepost.health.incidents import (
    AttemptOutcome,
    Incident,
    IncidentEnd,
    IncidentHistoryStep,
    MinuteOutcomeCounts,
    SubscriptionSnapshot,
)
from fencepost.ids import uuid7
from fencepost.store.configuration.subscriptions import with_automatic_stop
from fencepost.store.health import account_conditions, accounts, excuses, routes
from fencepost.store.health.bad_events import mark_bad_events
from fencepost.store.health.incidents import (
    INCIDENT_COLUMN_NAMES,
    fetch_incidents_by_query,
    incident_from_row,
)
from fencepost.store.pruning import delete_batch
from fencepost.store.queries import (
    encode_text_array,
    encode_timestamp_array,
    encode_uuid_array,
    load_named_statements,
)
from fencepost.store.rows import as_dict, fetch_all, fetch_column, fetch_value, read_database_time
from fencepost.store.sending import early_retries
from fencepost.subscriptions.states import ChangeCause

TRAIL_ROWS_PER_BATCH = 50_000
"""Trail rows per batch. A batch may be larger, because it never splits a transaction."""

_EVENTS_SEARCHED_QUICKLY: Final = 5_000
_RECHECK_SETTLED_FOR: Final = timedelta(minutes=15)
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

_ROLLUP_SQL = load_named_statements("statistics/rollups.sql")
_SQL = load_named_statements(
    "health/tracking.sql",
    columns=", ".join(f'"{name}"' for name in INCIDENT_COLUMN_NAMES),
    assignments=", ".join(
        f'"{name}" = excluded."{name}"'
        for name in INCIDENT_COLUMN_NAMES
        if name not in _COLUMNS_SKIPPED_BY_UPSERT
    ),
    has_missing_deliveries=account_conditions.HAS_MISSING_DELIVERIES.as_string(),
)
_PAUSE_FAILING = with_automatic_stop(_SQL.pause_failing_subscriptions, ChangeCause.FAILING)


@dataclass(frozen=True, slots=True)
class IncidentUpdateResult:
    """What a batch of trail rows caused: new steps in incident histories, and new pauses."""

    is_caught_up: bool
    steps: Sequence[IncidentHistoryStep] = ()
    paused: Sequence[UUID] = ()


class _Discards(NamedTuple):
    """What one person discarded of a subscription's deliveries within a second."""

    subscription_id: UUID
    at: datetime
    actor: str
    are_erased: bool
    number: int


class _TrailBatch(NamedTuple):
    """What a batch of trail rows means for incidents.

    Attributes:
        outcomes: each subscription's, by time. At equal times, a success comes last.
        resent: the deliveries that somebody sent again, and that have arrived.
    """

    outcomes: dict[UUID, list[AttemptOutcome]]
    discards: list[_Discards]
    resent: list[UUID]


class _SettlingFacts(NamedTuple):
    """The columns that ``list_incidents_to_settle`` adds to an incident."""

    lacks_deliveries: bool
    was_off: bool
    is_off: bool
    removed_at: datetime | None
    is_reassigned: bool


def try_lock_incidents(conn: Connection[Any]) -> bool:
    """Take the incident and notice lock for this transaction. Return False if it is held."""
    return bool(fetch_value(conn, _SQL.try_lock_incidents))


def update_incidents(
    conn: Connection[Any], *, worker_id: str, rows: int | None = None
) -> IncidentUpdateResult:
    """Apply the next batch of attempt outcomes to the incidents, and timeouts once caught up."""
    conn.execute(_ROLLUP_SQL.force_index_scans_and_hash_joins)
    conn.execute(_SQL.restart_after_restore)
    batch = conn.execute(_SQL.read_next_batch_bounds, {"rows": rows or TRAIL_ROWS_PER_BATCH})
    ((upto, pending, stop, last_stop, now, has_news),) = batch
    is_caught_up = stop is None
    params = {
        "upto": upto,
        "pending": pending,
        "stop": stop or last_stop,
        "causes": RECEIVER_FAULT_CODES,
    }
    read, discards, resent = _read_trail(conn, params) if has_news else _TrailBatch({}, [], [])
    conn.execute(_SQL.reset_planner_settings)
    outcomes = mark_bad_events(conn, read)
    conn.execute(
        _SQL.reopen_incidents_after_off,
        {"now": now, "subs": encode_uuid_array(outcomes)},
    )
    if is_caught_up:
        for id_ in fetch_column(conn, _SQL.list_subscriptions_to_review, {"now": now}):
            outcomes.setdefault(id_, [])
    as_of = now if is_caught_up else None
    records = []
    if outcomes:
        records = _apply_outcomes_to_incidents(conn, outcomes, as_of)
        _save_incidents(conn, records)
        early_retries.follow_good_news(conn, records)
        _add_discard_steps(conn, discards)
        if resent:
            conn.execute(_SQL.add_resent_steps, {"ids": encode_uuid_array(resent)})
        _settle_incidents(conn, outcomes, now)
    excuses.excuse_wrong_events(conn, [each.subscription_id for each in discards])
    routes.update_routes(conn, params, as_of)
    paused = _pause_failing_subscriptions(conn, records, worker_id) if is_caught_up else ()
    steps = [step for record in records for step in record.steps]
    return IncidentUpdateResult(is_caught_up, steps, paused)


def _read_trail(conn: Connection[Any], params: Mapping[str, Any]) -> _TrailBatch:
    with conn.cursor(binary=True) as cur:
        rows = cur.execute(_SQL.read_new_attempt_outcomes, params, prepare=False).fetchall()
    outcomes: dict[UUID, list[AttemptOutcome]] = {}
    discards = []
    resent: list[UUID] = []
    for *columns, actor, are_erased, discarded, resent_ids in rows:
        resent += resent_ids or ()
        outcome = AttemptOutcome(*columns)
        endpoint_outcomes = outcomes.setdefault(outcome.subscription_id, [])
        if outcome.attempts:
            endpoint_outcomes.append(outcome)
        elif discarded:
            discards.append(
                _Discards(outcome.subscription_id, outcome.at, actor, are_erased, discarded)
            )
    for endpoint_outcomes in outcomes.values():
        endpoint_outcomes.sort(key=lambda outcome: (outcome.at, outcome.cause is None))
    return _TrailBatch(outcomes, discards, resent)


def _apply_outcomes_to_incidents(
    conn: Connection[Any], outcomes: Mapping[UUID, Sequence[AttemptOutcome]], now: datetime | None
) -> list[Incident]:
    """Apply outcomes and return the changed incidents, as of ``now`` or else the last outcome."""
    params = {"subs": encode_uuid_array(outcomes)}
    with conn.cursor(row_factory=args_row(SubscriptionSnapshot), binary=True) as cur:
        endpoints = cur.execute(_SQL.read_endpoint_states, params).fetchall()
    open_incidents = fetch_incidents_by_query(conn, _SQL.read_current_incidents, params)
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
        for id_, start, delivered in conn.execute(_SQL.read_successes_before_failure, params):
            minutes[id_].append(MinuteOutcomeCounts(start, 0, delivered, 0))
    return minutes


def _new_incident_id(at: datetime) -> UUID:
    return uuid7(int(at.timestamp() * 1000), secrets.token_bytes(10))


def _save_incidents(conn: Connection[Any], records: Sequence[Incident]) -> None:
    if never_opened_ids := [
        record.id for record in records if record.closed_at and not record.opened_at
    ]:
        conn.execute(_SQL.delete_incidents, {"ids": encode_uuid_array(never_opened_ids)})
    if to_save := [record for record in records if record.opened_at or not record.closed_at]:
        import msgspec  # noqa: PLC0415 - uses 2 MB; json would hold the GIL far longer

        rows = [
            {name: getattr(record, name) for name in INCIDENT_COLUMN_NAMES} for record in to_save
        ]
        params = {"records": msgspec.json.encode(rows).decode()}
        conn.execute(_SQL.upsert_incidents, params)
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
        conn.execute(_SQL.append_incident_history, params)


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
    return fetch_column(conn, _PAUSE_FAILING, params)


def _add_discard_steps(conn: Connection[Any], discards: Sequence[_Discards]) -> None:
    if discards:
        names = ("subs", "times", "actors", "are_erased", "numbers")
        columns = map(list, zip(*discards, strict=True))
        conn.execute(_SQL.add_discard_steps, dict(zip(names, columns, strict=True)))


def _settle_incidents(
    conn: Connection[Any],
    subs: Collection[UUID],
    now: datetime,
    *,
    is_thorough: bool = False,
    settled_after: datetime | None = None,
) -> None:
    """Mark the incidents whose trouble is over as settled if their endpoint lacks nothing.

    Unless ``is_thorough``, a long time in which an endpoint was off is not searched to its end.
    Those settled after ``settled_after`` are checked again.
    """
    params = {"subs": encode_uuid_array(subs), "settled_after": settled_after}
    rows = fetch_all(conn, as_dict, _SQL.list_incidents_to_settle, params, binary=True)
    changed = []
    for row in rows:
        facts = _SettlingFacts(*map(row.pop, _SettlingFacts._fields))
        incident = incident_from_row(**row)
        was_settled = bool(incident.settled_at)
        if facts.removed_at:
            incident.end_for_good(facts.removed_at, IncidentEnd.REMOVED)
        elif facts.is_reassigned:
            incident.end_for_good(now, IncidentEnd.REASSIGNED)
        elif incident.recovered_at or not facts.is_off:
            is_lacking = facts.lacks_deliveries or (
                facts.was_off and _has_events_to_fetch(conn, incident, is_thorough=is_thorough)
            )
            incident.set_settled(now, is_settled=not is_lacking)
        if bool(incident.settled_at) != was_settled:
            changed.append(incident)
    _save_incidents(conn, changed)


def _has_events_to_fetch(conn: Connection[Any], incident: Incident, *, is_thorough: bool) -> bool:
    if not incident.settled_at and accounts.may_more_have_passed_by(conn, incident.subscription_id):
        return True
    since = accounts.read_trouble_since(conn, incident)
    search = partial(
        accounts.read_off_periods, conn, incident.subscription_id, since, incident.settled_at
    )
    periods = None
    if is_thorough:  # a search that times out must not keep the other incidents from settling
        with suppress(QueryCanceled), conn.transaction():
            periods = search(maximum=None)
    if periods is None:
        periods = search(maximum=_EVENTS_SEARCHED_QUICKLY)
    if incident.settled_at:  # an unfinished search is no reason to take that back
        return any(period.to_fetch for period in periods)
    return Account(off_periods=periods).has_missing


def settle_unwatched_incidents(conn: Connection[Any]) -> None:
    """Settle the incidents that no new row of the trail would. Needs the incidents' lock."""
    now = read_database_time(conn)
    settled_after = now - _RECHECK_SETTLED_FOR
    subs = fetch_column(conn, _SQL.list_subscriptions_to_recheck, {"settled_after": settled_after})
    if subs:
        _settle_incidents(conn, subs, now, is_thorough=True, settled_after=settled_after)


def list_settled_too_early(conn: Connection[Any]) -> list[UUID]:
    """Return the settled incidents that have events to fetch, because a source was late."""
    settled = fetch_incidents_by_query(conn, _SQL.list_settled_after_off, {})
    return [each.id for each in settled if _has_events_to_fetch(conn, each, is_thorough=True)]


def unsettle_incidents(conn: Connection[Any], ids: Sequence[UUID]) -> None:
    """Take back that incidents are settled. Needs the incidents' lock."""
    if ids:
        conn.execute(_SQL.unsettle_incidents, {"ids": encode_uuid_array(ids)})


def delete_old_incidents(conn: Connection[Any], *, keep: timedelta) -> bool:
    """Delete a batch of old incidents, and of those of removed tenants."""
    return delete_batch(conn, _SQL.delete_old_incidents, keep=keep)

"""Bulk replays: drafted with exact counts, then listed in batches for each subscription."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any, Final
from uuid import UUID

from psycopg import Connection, sql
from psycopg.rows import tuple_row

from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.replay_pacing import Part
from fencepost.deliveries.states import State
from fencepost.errors import ConflictError, InvalidInputError
from fencepost.ids import uuid7_timestamp
from fencepost.models import BulkAction, Replay, SubscriptionReplayProgress
from fencepost.store.history.deliveries import resume_retries
from fencepost.store.lists import filter_to_sql
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_all, fetch_column, fetch_one
from fencepost.store.sending import bulk
from fencepost.store.sending.backfills import redraft_backfill
from fencepost.store.sending.bulk import FAILED_SINCE_FILTER_KEY
from fencepost.store.sending.bulk_batches import unchanged_since_draft_sql

_SQL = load_named_statements("sending/replays.sql")

MAX_REPLAY_PARTS_LISTED: Final = 20
"""How many parts (one per subscription) of a replay are listed. A replay may have thousands."""

_MIN_LOOKS_PER_PART: Final = 32


# Drafting and starting


@dataclass(frozen=True, slots=True)
class ReplayPartsSummary:
    """Summary of a replay's parts, of which there is one per subscription.

    Attributes:
        count: the number of parts.
        largest: the most eligible deliveries in any part.
    """

    count: int
    largest: int


def draft_replay(
    conn: Connection[Any],
    scope: DeliveryFilter,
    *,
    reason: str | None = None,
    rate: float | None = None,
    newest_first: bool = False,
    actor: str,
    failed_since: datetime | None = None,
    failed_states: tuple[State, ...] = (State.DLQ, State.RETRIED),
) -> Replay:
    """Draft a replay. ``rate`` is per second and subscription; None means full speed.

    A delivery is eligible if its state allows a replay, its subscription and payload still exist,
    and it is not already waiting to be replayed. Discarded ones need ``discarded=1`` in the scope.
    The order is by time of entering the DLQ, or else of creation. ``failed_since`` selects the
    deliveries in ``failed_states`` whose last failure is that recent, however old they are.

    Raises:
        InvalidInputError: the reason or the rate is invalid.
    """
    if failed_since is not None:
        scope = replace(scope, state=failed_states, discarded=False)
    return bulk.draft_action(
        conn,
        Replay,
        _SQL.draft_replay,
        scope,
        actor=actor,
        reason=reason,
        failed_since=failed_since,
        rate=bulk.validate_replay_rate(rate),
        is_newest_first=newest_first,
        with_discarded=bool(scope.discarded),
    )


def redraft_replay(
    conn: Connection[Any], replay_id: UUID, *, actor: str, without_delivered: bool = False
) -> Replay:
    """Like ``draft_rest``, but raise ConflictError if the replay is running, paused or done."""
    original = bulk.get_bulk_action(conn, Replay, replay_id)
    if original.state not in ("DRAFT", "CANCELLED", "FAILED"):
        raise ConflictError(
            f"{bulk.action_kind_and_id(original)} is {original.state}; only a stopped replay can be"
            " continued."
        )
    return draft_rest(conn, original, actor=actor, without_delivered=without_delivered)


def draft_rest(
    conn: Connection[Any], original: Replay, *, actor: str, without_delivered: bool = False
) -> Replay:
    """Draft what a replay has not requeued yet, with the same settings.

    The new draft keeps the original's snapshot. That excludes every delivery that was requeued,
    even if it failed again, and every delivery that began to match later. The exception is
    ``without_delivered`` on a first draft that never started: it takes a new snapshot, so that a
    retry that has failed in the meantime is still included.
    """
    if original.is_backfill:
        return redraft_backfill(conn, original, actor=actor)
    scope = bulk.delivery_filter_of(original)
    if without_delivered and State.DELIVERED in scope.state:
        states: tuple[State, ...] = tuple(
            state for state in scope.state if state is not State.DELIVERED
        )
        # Removing DELIVERED must not change how the filter is read: a replay with no states, or the
        # DLQ alone, selects dead letters by when they died. So pad the list with RECEIVED, a state
        # that no delivery stays in.
        is_ambiguous = states in ((), (State.DLQ,))
        if is_ambiguous:
            states = (State.RECEIVED, *states)
        scope = replace(scope, state=states)
    is_first_draft = original.started_at is None and not is_redraft(original)
    needs_new_snapshot = without_delivered and is_first_draft
    return bulk.draft_action(
        conn,
        Replay,
        _SQL.draft_replay,
        scope,
        actor=actor,
        reason=original.reason,
        failed_since=bulk.read_time_in_stored_filter(original.filter, FAILED_SINCE_FILTER_KEY),
        original=None if needs_new_snapshot else original.id,
        rate=original.rate_per_second,
        is_newest_first=original.is_newest_first,
        with_discarded=bool(scope.discarded),
    )


def is_redraft(action: BulkAction) -> bool:
    """Return whether a replay is a redraft, which copies its original's snapshot and created_at."""
    return action.created_at < uuid7_timestamp(action.id)


def list_replay_parts(
    conn: Connection[Any], replay_id: UUID, *, limit: int = MAX_REPLAY_PARTS_LISTED, offset: int = 0
) -> Sequence[SubscriptionReplayProgress]:
    """List a replay's parts: paused, waiting, failing and unfinished ones, then the largest."""
    params = {"id": replay_id, "sub": None, "limit": limit, "offset": offset}
    return fetch_all(conn, SubscriptionReplayProgress, _SQL.list_replay_parts, params)


def find_replay_part(
    conn: Connection[Any], replay_id: UUID, sub: UUID
) -> SubscriptionReplayProgress | None:
    """Return one subscription's part of a replay, if it has one."""
    params = {"id": replay_id, "sub": sub, "limit": 1, "offset": 0}
    return fetch_one(conn, SubscriptionReplayProgress, _SQL.list_replay_parts, params)


def summarize_replay_parts(conn: Connection[Any], replay_id: UUID) -> ReplayPartsSummary:
    """Return the number and size of a replay's parts."""
    summary = fetch_one(conn, ReplayPartsSummary, _SQL.summarize_replay_parts, {"id": replay_id})
    return summary or ReplayPartsSummary(0, 0)


def start_replay(
    conn: Connection[Any],
    id_: UUID,
    *,
    actor: str,
    reason: str | None = None,
    rate: float | None = None,
    newest_first: bool | None = None,
    confirm: int | None = None,
    is_unlimited: bool = False,
) -> Replay:
    """Start a drafted replay, optionally with another order, another rate or no rate limit.

    One that sends the rest of cancelled replays also lets their retries go on.
    """
    if newest_first and bulk.get_bulk_action(conn, Replay, id_).is_backfill:
        raise InvalidInputError("order", "order must be oldest_first for a backfill")
    started = bulk.start_action(
        conn,
        Replay,
        id_,
        actor=actor,
        reason=reason,
        confirm=confirm,
        cleared=["rate_per_second"] if is_unlimited else [],
        rate_per_second=bulk.validate_replay_rate(rate),
        is_newest_first=newest_first,
    )
    if is_redraft(started):
        originals = fetch_column(conn, _SQL.list_cancelled_originals, {"id": id_})
        resume_retries(conn, originals, actor=actor, reason=started.reason)
    return started


# Listing


def list_into_queue(
    conn: Connection[Any], replay: Replay, parts: Sequence[Part], limit: int
) -> None:
    """Put the next deliveries of some parts into a locked replay's queue, about ``limit`` in all.

    It leaves out the deliveries that have changed state since the draft.
    """
    if not parts:
        return
    looks = max(min(limit, _MIN_LOOKS_PER_PART), limit // len(parts))
    is_falling = replay.is_newest_first
    scope = bulk.delivery_filter_of(replay)
    query, params = _listing_sql(replay, scope)
    params |= {
        "replay_id": replay.id,
        "subs": [part.subscription_id for part in parts],
        "are_in_order": [part.is_in_order for part in parts],
        "first_at": "infinity" if is_falling else "-infinity",
        "first_id": UUID(int=2**128 - 1 if is_falling else 0),
        "with_discarded": bool(scope.discarded),
        "looks": looks,
    }
    with conn.cursor(row_factory=tuple_row) as cur:
        found = {id_: (count, is_last) for id_, count, is_last in cur.execute(query, params)}
    for part in parts:
        count, is_last = found.get(part.subscription_id, (0, True))
        part.record_listing(count, is_last=is_last)


def _listing_sql(replay: Replay, scope: DeliveryFilter) -> tuple[sql.Composed, dict[str, Any]]:
    since = bulk.read_time_in_stored_filter(replay.filter, FAILED_SINCE_FILTER_KEY)
    conditions, params = bulk.filter_and_period_to_sql(scope, since)
    # If the replay is limited to deliveries that failed in a period, bound the scan by all its
    # conditions. It can then use the indexes of failed deliveries, instead of reading everything
    # that was delivered.
    scan_conditions = conditions if since else filter_to_sql(_filter_for_index_scan(scope))[0]
    direction = sql.SQL("DESC" if replay.is_newest_first else "ASC")
    keyset = _SQL.keyset_by_death if scope.is_sorted_by_dlq_time else _SQL.keyset_by_id
    order = _SQL.order_by_death if scope.is_sorted_by_dlq_time else _SQL.order_by_id
    query = sql.SQL(_SQL.list_into_queue).format(
        conditions=conditions,
        scan_conditions=scan_conditions,
        guard=unchanged_since_draft_sql(Replay),
        keyset=sql.SQL(keyset).format(beyond=sql.SQL("<" if replay.is_newest_first else ">")),
        order=sql.SQL(order).format(direction=direction),
        direction=direction,
    )
    return query, params


def _filter_for_index_scan(scope: DeliveryFilter) -> DeliveryFilter:
    """Return the part of a scope that bounds the index scan. The rest is checked row by row."""
    scope = scope.without_unindexable_bounds()
    states = scope.state if scope.is_sorted_by_dlq_time else ()
    return replace(
        DeliveryFilter(), id=scope.id, state=states, since=scope.since, until=scope.until
    )

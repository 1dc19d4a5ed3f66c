"""Bulk replays: drafted with exact counts, then run in batches for each subscription."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any, Final
from uuid import UUID

from psycopg import Connection, sql
from psycopg.rows import tuple_row

from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.states import State
from fencepost.errors import ConflictError, InvalidInputError
from fencepost.ids import uuid7_timestamp
from fencepost.models import BulkAction, Replay, SubscriptionReplayProgress
from fencepost.store.lists import filter_to_sql
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_all, fetch_one, fetch_value
from fencepost.store.sending import bulk
from fencepost.store.sending.backfills import redraft_backfill, run_backfill_batch
from fencepost.store.sending.bulk import FAILED_SINCE_FILTER_KEY, MISSED_SINCE_FILTER_KEY
from fencepost.store.sending.bulk_batches import (
    ReplayPartCursor,
    run_batch_skipping_refused,
    unchanged_since_draft_sql,
)

_SQL = load_named_statements("sending/replays.sql")
_DELIVERY_HISTORY_SQL = load_named_statements("history/deliveries.sql")
_LIST_SQL = load_named_statements("lists.sql")

MAX_REPLAY_PARTS_LISTED: Final = 20
"""How many parts (one per subscription) of a replay are listed. A replay may have thousands."""

MAX_REPLAY_BATCH_SIZE: Final = 2000
"""The most deliveries in a replay's batch. That takes about 80 ms, which a pause must wait for."""
OUTCOMES_PER_BATCH: Final = 50_000

AUTO_PAUSE_SAMPLE_SIZE: Final = 50
AUTO_PAUSE_MAX_FAILURES: Final = 40
"""A replay pauses itself when more than this many attempts in its latest sample have failed."""


# Drafting and starting


@dataclass(frozen=True, slots=True)
class ReplayPartsSummary:
    """Summary of a replay's parts, of which there is one per subscription.

    Attributes:
        count: the number of parts.
        largest: the most eligible deliveries in any part.
        longest: the most deliveries left to requeue in any part, which determines the end time.
    """

    count: int
    largest: int
    longest: int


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
    """Draft what a stopped or unstarted replay has not requeued yet, with the same settings.

    The new draft keeps the original's snapshot. That excludes every delivery that was requeued,
    even if it failed again, and every delivery that began to match later. The exception is
    ``without_delivered`` on a first draft that never started: it takes a new snapshot, so that a
    retry that has failed in the meantime is still included.

    Raises:
        ConflictError: the replay is running, paused or done.
    """
    original = bulk.get_bulk_action(conn, Replay, replay_id)
    if original.state not in ("DRAFT", "CANCELLED", "FAILED"):
        raise ConflictError(
            f"{bulk.action_kind_and_id(original)} is {original.state}; only a stopped replay can be"
            " continued."
        )
    if MISSED_SINCE_FILTER_KEY in original.filter:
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
    conn: Connection[Any], replay_id: UUID, *, limit: int = MAX_REPLAY_PARTS_LISTED
) -> Sequence[SubscriptionReplayProgress]:
    """List a replay's parts: paused, waiting and unfinished ones first, and then the largest."""
    params = {"id": replay_id, "limit": limit}
    return fetch_all(conn, SubscriptionReplayProgress, _SQL.list_replay_parts, params)


def summarize_replay_parts(conn: Connection[Any], replay_id: UUID) -> ReplayPartsSummary:
    """Return the number and size of a replay's parts."""
    summary = fetch_one(conn, ReplayPartsSummary, _SQL.summarize_replay_parts, {"id": replay_id})
    return summary or ReplayPartsSummary(0, 0, 0)


def start_replay(
    conn: Connection[Any],
    replay_id: UUID,
    *,
    actor: str,
    reason: str | None = None,
    rate: float | None = None,
    newest_first: bool | None = None,
    confirm: int | None = None,
    is_unlimited: bool = False,
) -> Replay:
    """Start a drafted replay, optionally with another order, another rate or no rate limit."""
    if (
        newest_first
        and MISSED_SINCE_FILTER_KEY in bulk.get_bulk_action(conn, Replay, replay_id).filter
    ):
        raise InvalidInputError("order", "order must be oldest_first for a backfill")
    return bulk.start_action(
        conn,
        Replay,
        replay_id,
        actor=actor,
        reason=reason,
        confirm=confirm,
        cleared=["rate_per_second"] if is_unlimited else [],
        rate_per_second=bulk.validate_replay_rate(rate),
        is_newest_first=newest_first,
    )


# Running


@dataclass(frozen=True, slots=True)
class ReplayPollResult:
    """When the next replay batch is due, and whether replays' counters need updating."""

    due_in: float | None  # seconds until the next batch, or None if no replay is running
    has_outcomes: bool  # update_replay_counters has outcomes of replayed deliveries to count


def read_pending_replay_work(conn: Connection[Any]) -> ReplayPollResult:
    """Return when the next replay batch is due, and whether replays' counters need updating."""
    work = fetch_one(conn, ReplayPollResult, _SQL.read_pending_replay_work)
    return work or ReplayPollResult(None, has_outcomes=False)


def has_live_traffic(conn: Connection[Any]) -> bool:
    """Return whether an event was published in the last seconds."""
    return bool(fetch_value(conn, _SQL.has_live_traffic))


def lock_due_replay(conn: Connection[Any]) -> Replay | None:
    """Lock and return the most overdue running replay that is not locked already."""
    query = sql.SQL(_SQL.lock_due_replay).format(columns=bulk.action_columns_sql(Replay, "r"))
    return fetch_one(conn, Replay, query)


def run_replay_batch(
    conn: Connection[Any],
    replay: Replay,
    limit: int | None = None,
    *,
    maximum: int = MAX_REPLAY_BATCH_SIZE,
) -> Replay:
    """Requeue one subscription's next batch, in the transaction of ``lock_due_replay``.

    Deliveries that changed state since the draft or can no longer be sent are skipped. Returns the
    updated replay, which is unchanged if no part is due or ``run_batch_skipping_refused`` set
    deliveries aside.
    """
    part = fetch_one(
        conn, ReplayPartCursor, _SQL.read_next_due_replay_part, {"replay_id": replay.id}
    )
    if part is None:
        return replay
    limit = limit or min(maximum, _replay_batch_size(replay))
    if MISSED_SINCE_FILTER_KEY in replay.filter:
        return run_backfill_batch(conn, replay, part, limit)
    part_params = {"replay_id": replay.id, "subscription_id": part.subscription_id}
    if conn.execute(_SQL.restart_replay_scan, part_params).rowcount:
        part = replace(part, last_at=None, last_id=None)
    scope = bulk.delivery_filter_of(replay)
    since = bulk.read_time_in_stored_filter(replay.filter, FAILED_SINCE_FILTER_KEY)
    conditions, params = bulk.filter_and_period_to_sql(scope, since)
    # If the replay is limited to deliveries that failed in a period, bound the scan by all its
    # conditions. It can then use the indexes of failed deliveries, instead of reading everything
    # that was delivered.
    scan_conditions = conditions if since else filter_to_sql(_filter_for_index_scan(scope))[0]
    guard = unchanged_since_draft_sql(Replay)
    select_sql = sql.SQL(_SQL.deliveries_to_replay_ctes).format(
        conditions=conditions,
        scan_conditions=scan_conditions,
        keyset=sql.SQL(_keyset_condition(replay, part, scope)),
        order=sql.SQL(_order_by_sql(replay, scope)),
        guard=guard,
    )
    params |= {
        **part_params,
        "key_at": part.last_at,
        "key_id": part.last_id,
        "actor": replay.started_by,
        "reason": replay.reason,
        "with_discarded": bool(scope.discarded),
        "limit": limit,
        "looks": max(limit, MAX_REPLAY_BATCH_SIZE),
    }
    update_sql = sql.SQL(_DELIVERY_HISTORY_SQL.replay_ctes).format(guard=guard)
    statement = f"{_SQL.run_replay_batch}\n{_SQL.update_replay_progress}"
    return run_batch_skipping_refused(
        conn, replay, statement, params, select_sql=select_sql, update_sql=update_sql
    )


def _replay_batch_size(replay: Replay) -> int:
    """Return the size of a replay's batch: about a second's worth of deliveries at its rate."""
    if replay.rate_per_second is None:
        return MAX_REPLAY_BATCH_SIZE
    return max(1, min(MAX_REPLAY_BATCH_SIZE, int(replay.rate_per_second)))


def _filter_for_index_scan(scope: DeliveryFilter) -> DeliveryFilter:
    """Return the part of a scope that bounds the index scan. The rest is checked row by row."""
    scope = scope.without_unindexable_bounds()
    states = scope.state if scope.is_sorted_by_dlq_time else ()
    return replace(
        DeliveryFilter(), id=scope.id, state=states, since=scope.since, until=scope.until
    )


def _keyset_condition(replay: Replay, part: ReplayPartCursor, scope: DeliveryFilter) -> str:
    if part.last_id is None:
        return _LIST_SQL.first_page_keyset
    if scope.is_sorted_by_dlq_time:
        return _LIST_SQL.dlq_older_keyset if replay.is_newest_first else _LIST_SQL.dlq_newer_keyset
    return _LIST_SQL.older_keyset if replay.is_newest_first else _LIST_SQL.newer_keyset


def _order_by_sql(replay: Replay, scope: DeliveryFilter) -> str:
    if scope.is_sorted_by_dlq_time:
        if replay.is_newest_first:
            return _LIST_SQL.dlq_newest_first_order
        return _LIST_SQL.dlq_oldest_first_order
    return _LIST_SQL.newest_first_order if replay.is_newest_first else _LIST_SQL.oldest_first_order


def update_replay_counters(conn: Connection[Any]) -> None:
    """Add replayed deliveries' outcomes, which a trigger collects, to their replays' counters."""
    conn.execute(
        _SQL.update_replay_counters,
        {
            "recent": AUTO_PAUSE_SAMPLE_SIZE,
            "shown": Replay.max_failures,
            "limit": OUTCOMES_PER_BATCH,
        },
    )


def pause_failing_replays(conn: Connection[Any], *, worker_id: str) -> list[tuple[UUID, str]]:
    """Pause replays whose recent attempts mostly failed. Return their ids and the reasons."""
    params = {
        "recent": AUTO_PAUSE_SAMPLE_SIZE,
        "maximum": AUTO_PAUSE_MAX_FAILURES,
        "worker_id": worker_id,
    }
    with conn.cursor(row_factory=tuple_row) as cur:
        rows = cur.execute(_SQL.pause_failing_replays, params).fetchall()
    return [(UUID(id_), reason) for id_, reason in rows]

"""Reading, drafting, starting and stopping bulk actions: replays, backfills and discards."""

import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from functools import partial
from typing import Any, Final, cast
from uuid import UUID

from psycopg import Connection

from fencepost.deliveries.bulk_portions import (
    merge_replay_progress,
)
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.holds import EVERYTHING
from fencepost.deliveries.merging import merge_node_pages
from fencepost.deliveries.pagination import KeysetPosition, Page
from fencepost.deliveries.states import State
from fencepost.deliveries.unsent import (
    UnsentCounts,
    UnsentPreview,
    UnsentScope,
    describe_outside,
    is_of_unsent,
)
from fencepost.errors import DatabaseUnavailableError, ForbiddenError
from fencepost.models import BulkAction, Discard, Replay, SubscriptionReplayProgress
from fencepost.operations.context import WRONG_TENANT_MESSAGE, OperationContext
from fencepost.operations.fleet import portions
from fencepost.operations.sources import count_unsent_rows
from fencepost.store.configuration.typos import find_typos, list_known_types
from fencepost.store.installation.checks import is_any_worker_alive
from fencepost.store.lists import resolve_relative_times
from fencepost.store.rows import read_database_time
from fencepost.store.sending import backfills, bulk, discards, replays, unsent

DRAFT_STATEMENT_TIMEOUT: Final = "5 s"
# The statement timeout for drafting a backfill, or a replay of everything that failed since a given
# time, and for redrafting. It is shorter than the 15 s that the dashboard's dialog waits.
SLOW_DRAFT_STATEMENT_TIMEOUT: Final = "12 s"
_POLL_SECONDS: Final = 0.1


# Reading


def get_merged_action[BulkActionT: BulkAction](
    ctx: OperationContext, kind: type[BulkActionT], id_: UUID
) -> BulkActionT:
    """Return a bulk action, or raise NotFoundError."""
    if ctx.fleet:
        return portions.get_action(ctx, kind, id_)
    return bulk.get_bulk_action(ctx.conn, kind, id_)


def get_merged_actions[BulkActionT: BulkAction](
    ctx: OperationContext, kind: type[BulkActionT], ids: Sequence[UUID]
) -> Sequence[BulkActionT]:
    """Return those of these bulk actions that can be found."""
    if ctx.fleet:
        return portions.get_actions(ctx, kind, ids)
    return bulk.get_actions(ctx.conn, kind, ids)


def list_started_actions[BulkActionT: BulkAction](
    ctx: OperationContext,
    kind: type[BulkActionT],
    *,
    limit: int = 50,
    after: KeysetPosition | None = None,
    before: KeysetPosition | None = None,
) -> Page[BulkActionT]:
    """List the bulk actions of a kind, the newest first, without drafts."""
    pages = ctx.run_on_each_node(
        lambda conn: bulk.list_non_draft_actions(
            conn, kind, limit=limit, after=after, before=before
        )
    )
    page = merge_node_pages(
        pages, lambda row: KeysetPosition(row.id), limit=limit, is_backwards=before is not None
    )
    return replace(page, rows=portions.with_other_portions(ctx, kind, page.rows))


def list_running_actions[BulkActionT: BulkAction](
    ctx: OperationContext, kind: type[BulkActionT], maximum: int
) -> Sequence[BulkActionT]:
    """List the bulk actions that are running or have paused themselves, the oldest first."""
    node_rows = ctx.run_on_each_node(lambda conn: bulk.list_running_actions(conn, kind, maximum))
    action_by_id = {row.id: row for rows in node_rows for row in rows}
    return portions.with_other_portions(
        ctx, kind, [action_by_id[id_] for id_ in sorted(action_by_id)[:maximum]]
    )


def list_replay_parts(
    ctx: OperationContext, replay: Replay, *, limit: int = replays.MAX_REPLAY_PARTS_LISTED
) -> Sequence[SubscriptionReplayProgress]:
    """List a replay's parts, largest first."""
    node_parts = run_on_action_nodes(
        ctx, replay, lambda conn: replays.list_replay_parts(conn, replay.id, limit=limit)
    )
    return merge_replay_progress(node_parts, limit)


def summarize_replay_parts(ctx: OperationContext, replay: Replay) -> replays.ReplayPartsSummary:
    """Return the number and size of a replay's parts."""
    summaries = run_on_action_nodes(
        ctx, replay, lambda conn: replays.summarize_replay_parts(conn, replay.id)
    )
    return replays.ReplayPartsSummary(
        sum(each.count for each in summaries),
        max(each.largest for each in summaries),
        max(each.longest for each in summaries),
    )


def read_unsent_counts(ctx: OperationContext, action: BulkAction) -> UnsentCounts | None:
    """Return the event counts of a discard of unsent events, or None for any other action."""
    counts = _add_up_unsent(ctx, action)
    if counts is None or action.state != "DRAFT":
        return counts
    scope = UnsentScope.of(action)
    outside = ctx.run_on_each_node(partial(unsent.count_outside, scope=scope))
    is_known_to_source = len(scope.types) == 1 and any(counts.by_source.values())
    typos = [] if is_known_to_source else list_typos(ctx, scope.types)
    return replace(counts, warnings=[*describe_outside(outside), *typos])


def preview_unsent_discard(ctx: OperationContext, draft: BulkAction) -> UnsentPreview | None:
    """Return whose events a discard would take. If that is too slow, the discard goes without."""
    read = partial(unsent.preview_discard, keyring=ctx.keyring, scope=UnsentScope.of(draft))
    with suppress(DatabaseUnavailableError):
        return UnsentPreview.merge_from_nodes(ctx.transact_on_each_node(read))
    return None


def list_typos(ctx: OperationContext, patterns: Sequence[str]) -> list[str]:
    """Return a warning for each pattern of a hold or discard that matches no type on any node."""
    if EVERYTHING in patterns:
        return []
    known = {name for names in ctx.run_on_each_node(list_known_types) for name in names}
    return list(find_typos(patterns, sorted(known)).values())


def _add_up_unsent(ctx: OperationContext, action: BulkAction) -> UnsentCounts | None:
    if not is_of_unsent(action):
        return None
    by_node = ctx.run_on_each_node(lambda conn: unsent.read_counts(conn, action))
    parts = [each for each in by_node if each]
    return UnsentCounts(
        sum(each.awaiting_fan_out for each in parts),
        {name: count for each in parts for name, count in each.by_source.items()},
        sum(each.discarded_later for each in parts),
    )


def count_to_confirm(ctx: OperationContext, draft: BulkAction) -> int:
    """Return the number that a person confirms: deliveries, and events that have none yet."""
    counts = _add_up_unsent(ctx, draft)
    return draft.eligible + (counts.events if counts else 0)


def is_replay_awaiting_worker(ctx: OperationContext, replay: Replay) -> bool:
    """Return whether every unfinished portion of a replay is waiting for a worker to start it."""

    def has_begun_or_has_worker(conn: Connection[Any]) -> bool | None:
        portion = bulk.get_bulk_action(conn, Replay, replay.id)
        if portion.state not in {"RUNNING", "PAUSED"}:
            return None
        return bool(portion.requeued) or is_any_worker_alive(conn)

    served_of_unfinished = set(run_on_action_nodes(ctx, replay, has_begun_or_has_worker)) - {None}
    return served_of_unfinished == {False}


def run_on_action_nodes[T](
    ctx: OperationContext, action: BulkAction, work: Callable[[Connection[Any]], T]
) -> list[T]:
    """Run ``work`` on each reachable node that has a portion of the action; return the results."""
    return ctx.run_on_each_node(work, portions.nodes_of(ctx, action))


# Drafting


def draft_replay(
    ctx: OperationContext,
    scope: DeliveryFilter,
    *,
    may_leave_out: bool = False,
    timeout: str | None = None,
    **terms: Any,  # noqa: ANN401 - passed to the store's draft_replay
) -> Replay:
    """Count the deliveries that a replay would send."""
    is_failed = not scope.discarded and set(scope.state) <= {State.DLQ, State.RETRIED}
    is_delivered = scope.state == (State.DELIVERED,) and len(scope.sub) == 1 and scope.since
    if ctx.caller.is_customer and not (is_failed or is_delivered):
        raise ForbiddenError(
            "Customers replay the states dlq and retried in bulk, unless discarded."
            " The state delivered needs one `sub` and a `from`."
        )
    usual = SLOW_DRAFT_STATEMENT_TIMEOUT if "failed_since" in terms else DRAFT_STATEMENT_TIMEOUT
    scope = _filter_to_store(ctx, scope)
    make = partial(replays.draft_replay, scope=scope, **terms)
    return _draft(ctx, Replay, make, scope, timeout=timeout or usual, may_leave_out=may_leave_out)


def draft_discard(
    ctx: OperationContext,
    scope: DeliveryFilter,
    *,
    reason: str | None = None,
    may_leave_out: bool = False,
) -> Discard:
    """Count the dead letters that a discard would give up on."""
    scope = _filter_to_store(ctx, scope)
    make = partial(discards.draft_discard, scope=scope, reason=reason)
    return _draft(
        ctx, Discard, make, scope, timeout=DRAFT_STATEMENT_TIMEOUT, may_leave_out=may_leave_out
    )


def draft_unsent_discard(
    ctx: OperationContext,
    scope: DeliveryFilter,
    *,
    reason: str | None = None,
    may_leave_out: bool = False,
) -> Discard:
    """Count the unsent events of some types and a period, wherever they wait."""
    if ctx.caller.tenant is not None:
        raise ForbiddenError(WRONG_TENANT_MESSAGE)
    events = UnsentScope.from_filter(scope, read_database_time(ctx.conn))
    # Sources come first, so that a row that is relayed meanwhile is not missed.
    in_sources = count_unsent_rows(ctx, events)
    make = partial(
        discards.draft_unsent_discard, scope=events, in_sources=in_sources, reason=reason
    )
    return _draft(ctx, Discard, make, DeliveryFilter(), may_leave_out=may_leave_out)


def draft_backfill(
    ctx: OperationContext,
    subscription_id: UUID,
    since: datetime,
    until: datetime,
    *,
    may_leave_out: bool = False,
    timeout: str = SLOW_DRAFT_STATEMENT_TIMEOUT,
    **terms: Any,  # noqa: ANN401 - passed to the store's draft_backfill
) -> Replay:
    """Count the events that a subscription missed."""
    make = partial(
        backfills.draft_backfill, subscription_id=subscription_id, since=since, until=until, **terms
    )
    scope = DeliveryFilter(sub=(subscription_id,))
    return _draft(ctx, Replay, make, scope, timeout=timeout, may_leave_out=may_leave_out)


def draft_rest_of_replay(
    ctx: OperationContext,
    id_: UUID,
    *,
    without_delivered: bool = False,
    may_leave_out: bool = False,
) -> Replay:
    """Draft what a stopped or unstarted replay has not reached. See ``replays.redraft_replay``."""
    _refuse_discarded_to_customer(ctx, id_)
    make = partial(replays.redraft_replay, replay_id=id_, without_delivered=without_delivered)
    with ctx.audited_transaction("replay.draft", id_):
        if ctx.fleet:
            return portions.redraft_replay(
                ctx, make, id_, timeout=SLOW_DRAFT_STATEMENT_TIMEOUT, may_leave_out=may_leave_out
            )
        with ctx.transaction(timeout=SLOW_DRAFT_STATEMENT_TIMEOUT) as conn:
            return make(conn, actor=ctx.caller.name)


def _refuse_discarded_to_customer(ctx: OperationContext, replay_id: UUID) -> None:
    """A customer also sees the replays of an operator who is bound to their tenant."""
    if ctx.caller.is_customer and get_merged_action(ctx, Replay, replay_id).is_of_discarded:
        raise ForbiddenError("Customers cannot replay discarded deliveries.")


def _filter_to_store(ctx: OperationContext, scope: DeliveryFilter) -> DeliveryFilter:
    """Return the filter that workers will read, which has fixed times and no incident's span."""
    return replace(resolve_relative_times(ctx.conn, scope), incident_span=None)


def _draft[BulkActionT: BulkAction](
    ctx: OperationContext,
    kind: type[BulkActionT],
    make: Callable[..., BulkActionT],
    scope: DeliveryFilter,
    *,
    timeout: str = SLOW_DRAFT_STATEMENT_TIMEOUT,
    may_leave_out: bool,
) -> BulkActionT:
    with ctx.audited_transaction(f"{kind.thing}.draft"):
        if ctx.fleet:
            return portions.draft_action(
                ctx, make, scope, timeout=timeout, may_leave_out=may_leave_out
            )
        with ctx.transaction(timeout=timeout) as conn:
            return make(conn, actor=ctx.caller.name)


# Starting and stopping


def start_drafted_action[BulkActionT: BulkAction](
    ctx: OperationContext,
    kind: type[BulkActionT],
    id_: UUID,
    *,
    asked: Mapping[str, object],
    timeout: str | None = None,
    is_follow_up: bool = False,
    **terms: Any,  # noqa: ANN401 - passed to the store's start_replay or start_action
) -> BulkActionT:
    """Start a draft. A refusal is audited with ``asked``.

    The tenant's replay limit does not stop a follow-up, whose request has passed it already.
    """
    start: Callable[..., Any] = partial(bulk.start_action, kind=kind, id_=id_, **terms)
    if kind is Replay:
        _refuse_discarded_to_customer(ctx, id_)
        start = partial(replays.start_replay, replay_id=id_, **terms)
    audited = ctx.audited_transaction(
        f"{kind.thing}.start",
        id_,
        request_params=asked,
        timeout=timeout,
        is_limited=not is_follow_up,
    )
    if ctx.fleet:
        return portions.start_action(ctx, kind, id_, start, audited)
    with audited as (conn, actor):
        return cast("BulkActionT", start(conn, actor=actor))


def start_own_draft[BulkActionT: BulkAction](
    ctx: OperationContext, draft: BulkActionT, *, is_follow_up: bool = False
) -> BulkActionT:
    """Start a draft as it is, for an operation that has just made it."""
    asked = {"reason": draft.reason}
    return start_drafted_action(ctx, type(draft), draft.id, asked=asked, is_follow_up=is_follow_up)


def change_action_state[BulkActionT: BulkAction](
    ctx: OperationContext,
    kind: type[BulkActionT],
    id_: UUID,
    verb: bulk.PauseResumeOrCancel,
    *,
    asked: Mapping[str, object] | None = None,
) -> BulkActionT:
    """Pause, resume or cancel a bulk action."""
    audited = ctx.audited_transaction(f"{kind.thing}.{verb}", id_, request_params=asked)
    if ctx.fleet:
        return portions.change_state(ctx, kind, id_, verb, audited)
    with audited as (conn, actor):
        return bulk.pause_resume_or_cancel(conn, kind, id_, verb, actor=actor)


def await_progress[BulkActionT: BulkAction](
    ctx: OperationContext, action: BulkActionT
) -> BulkActionT:
    """Wait briefly for the workers, and return the updated action."""
    threading.Event().wait(_POLL_SECONDS)
    return get_merged_action(ctx, type(action), action.id)


def run_discard_batch(ctx: OperationContext, discard: Discard) -> Discard:
    """Run one batch of a discard, and return the updated discard."""

    def run_batch(conn: Connection[Any]) -> None:
        locked = bulk.lock_action(conn, Discard, discard.id)
        if locked.state == "RUNNING":
            discards.run_discard_batch(conn, locked)

    ctx.transact_on_each_node(run_batch, portions.nodes_of(ctx, discard))
    return get_merged_action(ctx, Discard, discard.id)

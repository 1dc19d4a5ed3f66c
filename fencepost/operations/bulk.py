"""Reading, drafting, starting and stopping bulk actions on all nodes.

Each node involved stores its portion of the action under the same id. Nodes commit one after
another, so a request may change only some of them. It then raises ActionPartlyChangedError, and
retrying the request changes the rest.
"""

from __future__ import annotations

import secrets
import threading
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import replace
from datetime import datetime
from functools import partial
from typing import Any, Final, TypeVar, cast
from uuid import UUID

from psycopg import Connection

from fencepost.deliveries.bulk_portions import (
    merge_into_fleet_action,
    merge_replay_progress,
    node_fraction_by_subscription,
)
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.holds import EVERYTHING
from fencepost.deliveries.merging import merge_node_pages
from fencepost.deliveries.pagination import KeysetPosition, Page
from fencepost.deliveries.states import State
from fencepost.deliveries.unsent import UnsentCounts, UnsentScope, describe_outside, is_of_unsent
from fencepost.errors import ConflictError, DatabaseUnavailableError, ForbiddenError, NotFoundError
from fencepost.ids import uuid7
from fencepost.models import BulkAction, Discard, Replay, SubscriptionReplayProgress
from fencepost.operations.context import WRONG_TENANT_MESSAGE, OperationContext
from fencepost.operations.sources import count_unsent_rows
from fencepost.store.configuration.typos import find_typos, list_known_types
from fencepost.store.fleet import Node
from fencepost.store.installation.checks import is_any_worker_alive
from fencepost.store.lists import read_database_time, resolve_relative_times
from fencepost.store.sending import backfills, bulk, bulk_portions, discards, replays, unsent

BulkActionT = TypeVar("BulkActionT", bound=BulkAction)
T = TypeVar("T")
DRAFT_STATEMENT_TIMEOUT: Final = "5 s"
# The statement timeout for drafting a backfill, or a replay of everything that failed since a given
# time, and for redrafting. It is shorter than the 15 s that the dashboard's dialog waits.
SLOW_DRAFT_STATEMENT_TIMEOUT: Final = "12 s"
_POLL_SECONDS: Final = 0.1
_PAST_TENSE_BY_VERB: Final = {
    "start": "started",
    "pause": "paused",
    "resume": "resumed",
    "cancel": "cancelled",
}


class ActionPartlyChangedError(DatabaseUnavailableError):
    """A node was unreachable, so its portion of a bulk action is unchanged."""


class _NoMatchingDeliveriesError(Exception):
    """Raised to roll back the draft on a node where nothing matches."""


# Reading


def get_merged_action(ctx: OperationContext, kind: type[BulkActionT], id_: UUID) -> BulkActionT:
    """Return a bulk action, merged from its portions on all nodes.

    Raises NotFoundError, or NodeUnreachableError if an unreachable node may have it or part of its
    draft.
    """
    if not ctx.nodes_to_query():
        return bulk.get_bulk_action(ctx.conn, kind, id_)
    for action in _read_merged_actions(ctx, kind, [id_]):
        if action.started_at is None and action.state == "UNKNOWN":
            raise ctx.node_unreachable_error(*action.unreachable_nodes)
        return action
    if ctx.unreachable_node_names:
        raise ctx.node_unreachable_error(*sorted(ctx.unreachable_node_names))
    raise NotFoundError(f"There is no {kind.thing} {id_}.")


def get_merged_actions(
    ctx: OperationContext, kind: type[BulkActionT], ids: Sequence[UUID]
) -> Sequence[BulkActionT]:
    """Return those of these bulk actions that a reachable node has."""
    if not ctx.nodes_to_query():
        return bulk.get_actions(ctx.conn, kind, ids)
    return _read_merged_actions(ctx, kind, ids)


def list_started_actions(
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
    return replace(page, rows=_merge_with_other_portions(ctx, kind, page.rows))


def list_running_actions(
    ctx: OperationContext, kind: type[BulkActionT], maximum: int
) -> Sequence[BulkActionT]:
    """List the bulk actions that are running or have paused themselves, the oldest first."""
    node_rows = ctx.run_on_each_node(lambda conn: bulk.list_running_actions(conn, kind, maximum))
    action_by_id = {row.id: row for rows in node_rows for row in rows}
    return _merge_with_other_portions(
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


def run_on_action_nodes(
    ctx: OperationContext, action: BulkAction, work: Callable[[Connection[Any]], T]
) -> list[T]:
    """Run ``work`` on each reachable node that has a portion of the action; return the results."""
    return ctx.run_on_each_node(work, _nodes_with_names(ctx, action.portions))


def _merge_with_other_portions(
    ctx: OperationContext, kind: type[BulkActionT], rows: Sequence[BulkActionT]
) -> Sequence[BulkActionT]:
    if rows and ctx.nodes_to_query():
        return _read_merged_actions(ctx, kind, [row.id for row in rows])
    return rows


def _read_merged_actions(
    ctx: OperationContext, kind: type[BulkActionT], ids: Sequence[UUID]
) -> list[BulkActionT]:
    portions_by_id: dict[UUID, dict[str, BulkActionT]] = {id_: {} for id_ in ids}
    portions_by_node = _run_and_collect_by_node(ctx, lambda conn: bulk.get_actions(conn, kind, ids))
    for name, portions in portions_by_node.items():
        for portion in portions:
            portions_by_id[portion.id][name] = portion
    names = {node.name for node in ctx.fleet}
    return [
        merge_into_fleet_action(portions, names) for portions in portions_by_id.values() if portions
    ]


def _run_and_collect_by_node(
    ctx: OperationContext, work: Callable[[Connection[Any]], T], among: Sequence[Node] | None = None
) -> dict[str, T]:
    results = ctx.run_on_each_node(lambda conn: (ctx.current_node, work(conn)), among)
    return {node.name: result for node, result in results if node}


def _nodes_with_names(ctx: OperationContext, names: Collection[str]) -> list[Node]:
    return [node for node in ctx.fleet if node.name in names]


def _using_named_node(ctx: OperationContext, name: str) -> AbstractContextManager[None]:
    return ctx.using_node(ctx.fleet.get_node(name))


# Drafting


def draft_replay(
    ctx: OperationContext,
    scope: DeliveryFilter,
    *,
    may_leave_out: bool = False,
    **terms: Any,  # noqa: ANN401 - passed to the store's draft_replay
) -> Replay:
    """Count the deliveries that a replay would send. See ``_draft_action_on_nodes``."""
    is_failed = not scope.discarded and set(scope.state) <= {State.DLQ, State.RETRIED}
    if ctx.caller.is_customer and not is_failed:
        raise ForbiddenError(
            "Customers replay the states dlq and retried in bulk, unless discarded."
        )
    timeout = SLOW_DRAFT_STATEMENT_TIMEOUT if "failed_since" in terms else DRAFT_STATEMENT_TIMEOUT
    with ctx.audited_transaction("replay.draft"):
        make = partial(replays.draft_replay, **terms)
        return _draft_action_on_nodes(
            ctx, make, scope, timeout=timeout, may_leave_out=may_leave_out
        )


def draft_discard(
    ctx: OperationContext,
    scope: DeliveryFilter,
    *,
    reason: str | None = None,
    may_leave_out: bool = False,
) -> Discard:
    """Count the dead letters that a discard would give up on. See ``_draft_action_on_nodes``."""
    with ctx.audited_transaction("discard.draft"):
        make = partial(discards.draft_discard, reason=reason)
        return _draft_action_on_nodes(
            ctx, make, scope, timeout=DRAFT_STATEMENT_TIMEOUT, may_leave_out=may_leave_out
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
    with ctx.audited_transaction("discard.draft"):
        return _draft_action_on_nodes(
            ctx,
            lambda conn, _, **more: discards.draft_unsent_discard(
                conn, events, in_sources=in_sources, reason=reason, **more
            ),
            DeliveryFilter(),
            timeout=SLOW_DRAFT_STATEMENT_TIMEOUT,
            may_leave_out=may_leave_out,
        )


def draft_backfill(
    ctx: OperationContext,
    subscription_id: UUID,
    since: datetime,
    until: datetime,
    *,
    may_leave_out: bool = False,
    **terms: Any,  # noqa: ANN401 - passed to the store's draft_backfill
) -> Replay:
    """Count the events that a subscription missed. See ``_draft_action_on_nodes``."""
    with ctx.audited_transaction("replay.draft"):
        return _draft_action_on_nodes(
            ctx,
            lambda conn, _, **more: backfills.draft_backfill(
                conn, subscription_id, since, until, **terms, **more
            ),
            DeliveryFilter(sub=(subscription_id,)),
            timeout=SLOW_DRAFT_STATEMENT_TIMEOUT,
            may_leave_out=may_leave_out,
        )


def _draft_action_on_nodes(
    ctx: OperationContext,
    make: Callable[..., BulkActionT],
    scope: DeliveryFilter,
    *,
    timeout: str,
    may_leave_out: bool,
) -> BulkActionT:
    """Draft a bulk action by calling ``make(conn, scope, actor=, portion_of=)`` on each node.

    Raises NodeUnreachableError if a node that may have matches is unreachable, unless
    ``may_leave_out`` is set. A tenant-bound caller always gets the error, since it cannot be told
    which node is missing.
    """
    # Workers read the stored filter, in which an incident matches only on its own node.
    scope = replace(resolve_relative_times(ctx.conn, scope), incident_span=None)
    if not ctx.nodes_to_query():
        with ctx.transaction(timeout=timeout) as conn:
            return make(conn, scope, actor=ctx.caller.name)
    draft_on_node = partial(
        _draft_on_this_node,
        ctx,
        lambda conn, **more: make(conn, scope, **more),
        _new_action_id(ctx),
        timeout=timeout,
    )
    node_drafts = _run_and_collect_by_node(ctx, draft_on_node)
    absent = [node.name for node in ctx.nodes_to_query() if node.name not in node_drafts]
    matched = sum(portion.matched for portion, _ in filter(None, node_drafts.values()))
    has_all_named_ids = 0 < len(set(scope.id)) == matched
    is_complete = not absent or has_all_named_ids
    left_out = [] if is_complete else sorted(_node_names_to_search(ctx, scope).intersection(absent))
    if left_out and (ctx.caller.tenant is not None or not may_leave_out):
        raise ctx.node_unreachable_error(*left_out)
    return _combine_node_drafts(ctx, node_drafts, draft_on_node, left_out)


def draft_rest_of_replay(
    ctx: OperationContext,
    id_: UUID,
    *,
    without_delivered: bool = False,
    may_leave_out: bool = False,
) -> Replay:
    """Draft what a stopped or unstarted replay has not reached. See ``replays.redraft_replay``."""
    with ctx.audited_transaction("replay.draft", id_):
        return _draft_rest_of_replay_on_nodes(
            ctx, id_, without_delivered=without_delivered, may_leave_out=may_leave_out
        )


def _draft_rest_of_replay_on_nodes(
    ctx: OperationContext, id_: UUID, *, without_delivered: bool, may_leave_out: bool
) -> Replay:
    make = partial(replays.redraft_replay, replay_id=id_, without_delivered=without_delivered)
    if not ctx.nodes_to_query():
        with ctx.transaction(timeout=SLOW_DRAFT_STATEMENT_TIMEOUT) as conn:
            return make(conn, actor=ctx.caller.name)
    original = get_merged_action(ctx, Replay, id_)
    if original.unreachable_nodes:
        raise ctx.node_unreachable_error(*original.unreachable_nodes)
    replays.check_can_redraft(original)
    if bulk.MISSED_SINCE_FILTER_KEY in original.filter:
        return _draft_action_on_nodes(
            ctx,
            lambda conn, _, **more: backfills.redraft_backfill(conn, original, **more),
            DeliveryFilter(sub=(UUID(original.filter["sub"][0]),)),
            timeout=SLOW_DRAFT_STATEMENT_TIMEOUT,
            may_leave_out=may_leave_out,
        )
    unfinished = [
        name for name, portion in original.portions.items() if portion and portion.state != "DONE"
    ]
    draft_on_node = partial(
        _draft_on_this_node,
        ctx,
        make,
        _new_action_id(ctx),
        timeout=SLOW_DRAFT_STATEMENT_TIMEOUT,
    )
    node_drafts = _run_and_collect_by_node(ctx, draft_on_node, _nodes_with_names(ctx, unfinished))
    if absent := [name for name in unfinished if name not in node_drafts]:
        raise ctx.node_unreachable_error(*absent)
    return _combine_node_drafts(ctx, node_drafts, draft_on_node, original.nodes_left_out_of_draft)


def _new_action_id(ctx: OperationContext) -> UUID:
    return uuid7(int(read_database_time(ctx.conn).timestamp() * 1000), secrets.token_bytes(10))


def _draft_on_this_node(
    ctx: OperationContext,
    make: Callable[..., BulkActionT],
    id_: UUID,
    _: Connection[Any],
    *,
    timeout: str,
    keeps_empty: bool = False,
) -> tuple[BulkActionT, Mapping[UUID, int]] | None:
    """Draft this node's portion, and return it with its count for each subscription."""
    with suppress(_NoMatchingDeliveriesError), ctx.transaction(timeout=timeout) as conn:
        portion = make(conn, actor=ctx.caller.name, portion_of=id_)
        if not (portion.matched or keeps_empty or is_of_unsent(portion)):
            raise _NoMatchingDeliveriesError
        return portion, bulk_portions.count_eligible_by_subscription(conn, id_)
    return None


def _node_names_to_search(ctx: OperationContext, scope: DeliveryFilter) -> set[str]:
    """Return the names of the nodes that may have deliveries in a scope."""
    tenants: Iterable[str | None]
    if scope.tenant:
        tenants = scope.tenant
    elif scope.sub:
        tenants = bulk_portions.distinct_subscription_tenants(ctx.conn, scope.sub)
    else:
        tenants = [None]
    return {node.name for tenant in tenants for node in ctx.nodes_to_query(tenant)}


def _combine_node_drafts(
    ctx: OperationContext,
    node_drafts: Mapping[str, tuple[BulkActionT, Mapping[UUID, int]] | None],
    draft_on_node: Callable[..., Any],
    left_out: Iterable[str],
) -> BulkActionT:
    """Link the nodes' portions into one draft, and write its audit entry.

    A portion counts as expired until it is linked, so an incomplete draft cannot be started.
    """
    kept_drafts = {name: result for name, result in node_drafts.items() if result}
    if not kept_drafts:
        kept_drafts = _run_and_collect_by_node(
            ctx, partial(draft_on_node, keeps_empty=True), _nodes_with_names(ctx, node_drafts)[:1]
        )
    nodes = dict.fromkeys(left_out) | {
        name: portion.eligible for name, (portion, _) in kept_drafts.items()
    }
    linked_portions: dict[str, BulkActionT] = {}
    for name, (portion, parts) in kept_drafts.items():
        with _using_named_node(ctx, name), ctx.transaction() as conn:
            shared = node_fraction_by_subscription(
                parts, (each for _, each in kept_drafts.values())
            )
            linked_portions[name] = bulk_portions.store_counts_per_node(
                conn, portion, nodes, shared
            )
            if len(linked_portions) == len(kept_drafts):
                bulk.audit_action(
                    conn,
                    merge_into_fleet_action(linked_portions, nodes),
                    "draft",
                    actor=ctx.caller.name,
                    affected=0,
                )
    return merge_into_fleet_action(linked_portions, nodes)


# Starting and stopping


def start_drafted_action(
    ctx: OperationContext,
    kind: type[BulkActionT],
    id_: UUID,
    *,
    asked: Mapping[str, object],
    timeout: str | None = None,
    is_follow_up: bool = False,
    **terms: Any,  # noqa: ANN401 - passed to the store's start_replay or start_action
) -> BulkActionT:
    """Start a draft on one node, and then on the rest. A refusal is audited with ``asked``.

    The first node's transaction checks the total count and the tenant's replay limit, and writes
    the audit entry. The limit does not stop a follow-up, whose request has passed it already.
    """
    start: Callable[..., Any] = partial(bulk.start_action, kind=kind, id_=id_)
    if kind is Replay:
        start = partial(replays.start_replay, replay_id=id_)
    act = partial(
        ctx.audited_transaction,
        f"{kind.thing}.start",
        id_,
        request_params=asked,
        timeout=timeout,
        is_limited=not is_follow_up,
    )
    if not ctx.nodes_to_query():
        with act() as (conn, actor):
            return cast("BulkActionT", start(conn, actor=actor, **terms))
    action = get_merged_action(ctx, kind, id_)
    if action.unreachable_nodes:
        raise ctx.node_unreachable_error(*action.unreachable_nodes)
    first, *others = action.portions
    with _using_named_node(ctx, first), act() as (conn, actor):
        _check_not_cancelled(action)
        started = start(conn, actor=actor, whole=action, **terms)
    waiting = [name for name in others if name in _nodes_with_action_state(action, ["DRAFT"])]
    # If the action was already started, this request only starts its remaining portions.
    logged_as = None if action.started_at is None else "resume"
    return _change_portions_on_nodes(
        ctx,
        action,
        "start",
        waiting,
        partial(bulk_portions.start_portion, started=started),
        logged_as=logged_as,
    )


def start_own_draft(
    ctx: OperationContext, draft: BulkActionT, *, is_follow_up: bool = False
) -> BulkActionT:
    """Start a draft as it is, for an operation that has just made it."""
    asked = {"reason": draft.reason}
    return start_drafted_action(ctx, type(draft), draft.id, asked=asked, is_follow_up=is_follow_up)


def change_action_state(
    ctx: OperationContext,
    kind: type[BulkActionT],
    id_: UUID,
    verb: bulk.PauseResumeOrCancel,
    *,
    asked: Mapping[str, object] | None = None,
) -> BulkActionT:
    """Pause, resume or cancel a bulk action. Resuming also starts its unstarted portions."""
    act = partial(ctx.audited_transaction, f"{kind.thing}.{verb}", id_, request_params=asked)
    if not ctx.nodes_to_query():
        with act() as (conn, actor):
            return bulk.pause_resume_or_cancel(conn, kind, id_, verb, actor=actor)
    action = get_merged_action(ctx, kind, id_)
    from_states, values = bulk.STATE_CHANGE_BY_COMMAND[verb]
    is_restart = verb == "resume" and action.started_at is not None
    changeable_states: Collection[str] = [*from_states, "DRAFT"] if is_restart else from_states
    names = _nodes_with_action_state(action, changeable_states)
    with (
        _using_named_node(ctx, next(name for name, portion in action.portions.items() if portion)),
        act(),
    ):
        if verb == "resume":
            _check_not_cancelled(action)
        if not (names or action.unreachable_nodes or action.state == values["state"]):
            raise bulk.wrong_action_state_error(action)

    def change_portion_state(conn: Connection[Any]) -> bool:
        is_started = is_restart and bulk_portions.start_portion(conn, action)
        return is_started or bulk_portions.change_portion_state(conn, kind, id_, verb)

    return _change_portions_on_nodes(ctx, action, verb, names, change_portion_state, logged_as=verb)


def _nodes_with_action_state(action: BulkAction, states: Collection[str]) -> list[str]:
    return [
        name for name, portion in action.portions.items() if portion and portion.state in states
    ]


def _check_not_cancelled(action: BulkAction) -> None:
    if "CANCELLED" in action.states_on_all_nodes:
        is_fully_cancelled = action.state == "CANCELLED"
        advice = "draft a new one" if is_fully_cancelled else "cancel it again to finish that"
        raise ConflictError(f"This {action.thing} was cancelled; {advice}.")


def _change_portions_on_nodes(
    ctx: OperationContext,
    action: BulkActionT,
    verb: str,
    names: Sequence[str],
    change: Callable[[Connection[Any]], bool],
    *,
    logged_as: str | None,
) -> BulkActionT:
    """Change the portions on these nodes, with one audit entry. Raise if a node is unreachable."""
    unreachable = list(action.unreachable_nodes)
    actor = ctx.caller.name
    for index, name in enumerate(names):
        try:
            with _using_named_node(ctx, name), ctx.transaction() as conn:
                is_changed = change(conn)
                if is_changed and logged_as:
                    rest = names[index:]
                    affected = sum(
                        each.remaining for each in map(action.portions.get, rest) if each
                    )
                    bulk.audit_action(
                        conn, action, logged_as, actor=actor, affected=affected, nodes=rest
                    )
            if is_changed:
                logged_as = None
        except DatabaseUnavailableError:
            unreachable.append(name)
    if not unreachable:
        return get_merged_action(ctx, type(action), action.id)
    past_tense = _PAST_TENSE_BY_VERB[verb]
    message = f"Part of this {action.thing} could not be {past_tense}. Try again in a moment."
    if ctx.caller.tenant is None:
        message = (
            f"This {action.thing} was not {past_tense} on node"
            f" {' and '.join(sorted(unreachable))},"
            f" which did not answer. To finish, {verb} it again when the node is back."
        )
    for name in [name for name in action.portions if name not in unreachable][:1]:
        with suppress(DatabaseUnavailableError), _using_named_node(ctx, name):
            ctx.audit_refused_action(f"{action.thing}.{verb}", action.id, message)
    raise ActionPartlyChangedError(message)


def await_progress(ctx: OperationContext, action: BulkActionT) -> BulkActionT:
    """Wait briefly for the workers, and return the updated action."""
    threading.Event().wait(_POLL_SECONDS)
    return get_merged_action(ctx, type(action), action.id)


def run_discard_batch(ctx: OperationContext, discard: Discard) -> Discard:
    """Run one batch of a discard on each of its nodes, and return the updated discard."""

    def run_batch_on_node(_: Connection[Any]) -> None:
        with ctx.transaction() as conn:
            portion = bulk.lock_action(conn, Discard, discard.id)
            if portion.state == "RUNNING":
                discards.run_discard_batch(conn, portion)

    run_on_action_nodes(ctx, discard, run_batch_on_node)
    return get_merged_action(ctx, Discard, discard.id)

"""Reading, drafting, starting and stopping bulk actions on all nodes.

Each node involved stores its portion of the action under the same id. Nodes commit one after
another, so a request may change only some of them. It then raises ActionPartlyChangedError, and
retrying the request changes the rest.
"""

import secrets
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from functools import partial
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from fencepost.deliveries.bulk_portions import (
    merge_into_fleet_action,
    node_fraction_by_subscription,
)
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.unsent import is_of_unsent
from fencepost.errors import ConflictError, DatabaseUnavailableError, NotFoundError
from fencepost.ids import uuid7
from fencepost.models import BulkAction, Replay
from fencepost.operations.context import OperationContext
from fencepost.store.fleet import Node
from fencepost.store.rows import read_database_time
from fencepost.store.sending import backfills, bulk, bulk_portions, replays

_Audited = AbstractContextManager[tuple[Connection[Any], str]]
"""An audited transaction that has not begun, so that it can begin on any node."""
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


def get_action[BulkActionT: BulkAction](
    ctx: OperationContext, kind: type[BulkActionT], id_: UUID
) -> BulkActionT:
    """Return a bulk action, merged from its portions on all nodes.

    Raises NotFoundError, or NodeUnreachableError if an unreachable node may have it or part of its
    draft.
    """
    for action in get_actions(ctx, kind, [id_]):
        if action.started_at is None and action.state == "UNKNOWN":
            raise ctx.node_unreachable_error(*action.unreachable_nodes)
        return action
    if ctx.unreachable_node_names:
        raise ctx.node_unreachable_error(*sorted(ctx.unreachable_node_names))
    raise NotFoundError(f"There is no {kind.thing} {id_}.")


def get_actions[BulkActionT: BulkAction](
    ctx: OperationContext, kind: type[BulkActionT], ids: Sequence[UUID]
) -> list[BulkActionT]:
    """Return those of these bulk actions that a reachable node has."""
    portions_by_id: dict[UUID, dict[str, BulkActionT]] = {id_: {} for id_ in ids}
    portions_by_node = _run_and_collect_by_node(ctx, lambda conn: bulk.get_actions(conn, kind, ids))
    for name, portions in portions_by_node.items():
        for portion in portions:
            portions_by_id[portion.id][name] = portion
    names = {node.name for node in ctx.fleet}
    return [
        merge_into_fleet_action(portions, names) for portions in portions_by_id.values() if portions
    ]


def with_other_portions[BulkActionT: BulkAction](
    ctx: OperationContext, kind: type[BulkActionT], rows: Sequence[BulkActionT]
) -> Sequence[BulkActionT]:
    """Replace each listed portion with its whole action. Without a fleet, it already is that."""
    return get_actions(ctx, kind, [row.id for row in rows]) if rows and ctx.fleet else rows


def nodes_of(ctx: OperationContext, action: BulkAction) -> list[Node]:
    """Return the nodes that have a portion of an action."""
    return _nodes_with_names(ctx, action.portions)


def _run_and_collect_by_node[T](
    ctx: OperationContext, work: Callable[[Connection[Any]], T], among: Sequence[Node] | None = None
) -> dict[str, T]:
    results = ctx.run_on_each_node(lambda conn: (ctx.current_node, work(conn)), among)
    return {node.name: result for node, result in results if node}


def _nodes_with_names(ctx: OperationContext, names: Collection[str]) -> list[Node]:
    return [node for node in ctx.fleet if node.name in names]


def _using_named_node(ctx: OperationContext, name: str) -> AbstractContextManager[None]:
    return ctx.using_node(ctx.fleet.get_node(name))


def _get_reachable_action[BulkActionT: BulkAction](
    ctx: OperationContext, kind: type[BulkActionT], id_: UUID
) -> BulkActionT:
    action = get_action(ctx, kind, id_)
    if action.unreachable_nodes:
        raise ctx.node_unreachable_error(*action.unreachable_nodes)
    return action


# Drafting


def draft_action[BulkActionT: BulkAction](
    ctx: OperationContext,
    make: Callable[..., BulkActionT],
    scope: DeliveryFilter,
    *,
    timeout: str,
    may_leave_out: bool,
) -> BulkActionT:
    """Draft a bulk action by calling ``make(conn, actor=, portion_of=)`` on each node.

    Raises NodeUnreachableError if a node that may have matches in ``scope`` is unreachable, unless
    ``may_leave_out`` is set. A tenant-bound caller always gets the error, since it cannot be told
    which node is missing.
    """
    draft_on_node = partial(_draft_on_this_node, ctx, make, _new_action_id(ctx), timeout=timeout)
    node_drafts = _run_and_collect_by_node(ctx, draft_on_node)
    absent = [node.name for node in ctx.nodes_to_query() if node.name not in node_drafts]
    matched = sum(portion.matched for portion, _ in filter(None, node_drafts.values()))
    has_all_named_ids = 0 < len(set(scope.id)) == matched
    is_complete = not absent or has_all_named_ids
    left_out = [] if is_complete else sorted(_node_names_to_search(ctx, scope).intersection(absent))
    if left_out and (ctx.caller.tenant is not None or not may_leave_out):
        raise ctx.node_unreachable_error(*left_out)
    return _combine_node_drafts(ctx, node_drafts, draft_on_node, left_out)


def redraft_replay(
    ctx: OperationContext,
    make: Callable[..., Replay],
    id_: UUID,
    *,
    timeout: str,
    may_leave_out: bool,
) -> Replay:
    """Like ``draft_action``, on the nodes where a replay is unfinished."""
    original = _get_reachable_action(ctx, Replay, id_)
    replays.check_can_redraft(original)
    if bulk.MISSED_SINCE_FILTER_KEY in original.filter:
        return draft_action(
            ctx,
            partial(backfills.redraft_backfill, original=original),
            DeliveryFilter(sub=(UUID(original.filter["sub"][0]),)),
            timeout=timeout,
            may_leave_out=may_leave_out,
        )
    unfinished = [
        name for name, portion in original.portions.items() if portion and portion.state != "DONE"
    ]
    draft_on_node = partial(_draft_on_this_node, ctx, make, _new_action_id(ctx), timeout=timeout)
    node_drafts = _run_and_collect_by_node(ctx, draft_on_node, _nodes_with_names(ctx, unfinished))
    if absent := [name for name in unfinished if name not in node_drafts]:
        raise ctx.node_unreachable_error(*absent)
    return _combine_node_drafts(ctx, node_drafts, draft_on_node, original.nodes_left_out_of_draft)


def _new_action_id(ctx: OperationContext) -> UUID:
    return uuid7(int(read_database_time(ctx.conn).timestamp() * 1000), secrets.token_bytes(10))


def _draft_on_this_node[BulkActionT: BulkAction](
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


def _combine_node_drafts[BulkActionT: BulkAction](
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


def start_action[BulkActionT: BulkAction](
    ctx: OperationContext,
    kind: type[BulkActionT],
    id_: UUID,
    start: Callable[..., BulkActionT],
    audited: _Audited,
) -> BulkActionT:
    """Start a draft on one node, and then on the rest.

    The first node's transaction checks the total count and the tenant's replay limit, and writes
    the audit entry.
    """
    action = _get_reachable_action(ctx, kind, id_)
    first, *others = action.portions
    with _using_named_node(ctx, first), audited as (conn, actor):
        _check_not_cancelled(action)
        started = start(conn, actor=actor, whole=action)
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


def change_state[BulkActionT: BulkAction](
    ctx: OperationContext,
    kind: type[BulkActionT],
    id_: UUID,
    verb: bulk.PauseResumeOrCancel,
    audited: _Audited,
) -> BulkActionT:
    """Pause, resume or cancel each portion. Resuming also starts those that are unstarted."""
    action = get_action(ctx, kind, id_)
    from_states, values = bulk.STATE_CHANGE_BY_COMMAND[verb]
    is_restart = verb == "resume" and action.started_at is not None
    changeable_states: Collection[str] = [*from_states, "DRAFT"] if is_restart else from_states
    names = _nodes_with_action_state(action, changeable_states)
    with (
        _using_named_node(ctx, next(name for name, portion in action.portions.items() if portion)),
        audited,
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


def _change_portions_on_nodes[BulkActionT: BulkAction](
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
        return get_action(ctx, type(action), action.id)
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

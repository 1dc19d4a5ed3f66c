"""Starting and releasing holds."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, NamedTuple
from uuid import UUID

from psycopg import Connection

from fencepost.deliveries.discard_gaps import DiscardGap, find_gaps
from fencepost.deliveries.holds import EVERYTHING, Hold, HoldEffect, OnHoldCount, check_types
from fencepost.errors import ConflictError, InvalidInputError, NotFoundError
from fencepost.models import Discard
from fencepost.operations.bulk import get_merged_actions, list_typos
from fencepost.operations.context import OperationContext
from fencepost.operations.fleet.holds import list_missed_releases, name_other_nodes, save_on_nodes
from fencepost.store.fleet import Node
from fencepost.store.history.audit import validate_action_reason
from fencepost.store.sending import holds


class Release(NamedTuple):
    """A released hold, and the nodes that have yet to learn of that."""

    hold: Hold
    unreachable_nodes: Sequence[str]


def list_standing_holds(ctx: OperationContext) -> list[Hold]:
    """List the holds that stand on any reachable node, oldest first. Tenants see none."""
    if ctx.caller.tenant is not None:
        return []
    return holds.merge_holds(ctx.run_on_each_node(holds.list_holds))


def get_hold(ctx: OperationContext, id_: UUID) -> Hold:
    """Return a hold, standing or released, or raise NotFoundError."""
    for hold in holds.merge_holds(ctx.run_on_each_node(lambda conn: holds.list_holds(conn, [id_]))):
        if hold.id == id_:
            return hold
    raise NotFoundError(f"There is no hold {id_}.")


def start_hold(ctx: OperationContext, types: Sequence[str] | None, reason: str) -> HoldEffect:
    """Hold these event types, or all for None. A repeated call checks the same hold again."""
    globs = check_types([EVERYTHING] if types is None else types)
    checked_reason = validate_action_reason(reason)
    if checked_reason is None:
        raise InvalidInputError("reason", "reason is required: say why you hold sending")
    ctx.refresh_fleet()
    # Store the releases that this node missed, or add_hold could return a released hold.
    missed = list_missed_releases(ctx)
    with ctx.audited_transaction("hold.start") as (conn, actor):
        for each in missed:
            holds.save_hold(conn, each)
        hold = holds.add_hold(conn, globs, checked_reason, actor=actor)
    save_on_nodes(ctx, hold)
    confirmed = dict(
        ctx.run_on_each_node(lambda conn: (ctx.current_node, holds.confirm_holds(conn)))
    )
    effect = read_effect(ctx, hold)
    unreachable = sorted({*effect.unreachable_nodes, *name_other_nodes(ctx, confirmed)})
    return replace(effect, is_confirmed=all(confirmed.values()), unreachable_nodes=unreachable)


def release_hold(ctx: OperationContext, id_: UUID, *, force: bool = False) -> Release:
    """Release a hold. A repeated call only tells the nodes again.

    Without ``force``, raises ConflictError if a discard of its events is incomplete.
    """
    hold = get_hold(ctx, id_)
    if hold.released_at is None:
        gaps = [] if force else list_discard_gaps(ctx, hold)
        with ctx.audited_transaction("hold.release", id_) as (conn, actor):
            if gaps:
                raise ConflictError(
                    "Not released: events that were to be discarded may be sent."
                    f" {' '.join(map(str, gaps))} To accept that, force the release."
                )
            hold = holds.release_hold(conn, hold, actor=actor)
    return Release(hold, save_on_nodes(ctx, hold))


def list_discard_gaps(ctx: OperationContext, hold: Hold | None = None) -> list[DiscardGap]:
    """List where recent discards of unsent events are incomplete: all, or those of a hold."""
    oldest = hold or next(iter(list_standing_holds(ctx)), None)
    by_node = ctx.run_on_each_node(lambda conn: holds.list_discard_ids(conn, oldest))
    discards = get_merged_actions(ctx, Discard, sorted({id_ for ids in by_node for id_ in ids}))
    return [gap for gap in find_gaps(discards) if hold is None or gap.concerns(hold.event_types)]


def read_effect(ctx: OperationContext, hold: Hold) -> HoldEffect:
    """Return what may still be sent despite a hold."""

    def report(conn: Connection[Any]) -> tuple[Node | None, int]:
        holder = ctx.current_node if hold in holds.list_holds(conn) else None
        return holder, holds.count_in_flight(conn, hold)

    holders, in_flight = zip(*ctx.run_on_each_node(report), strict=True)
    return HoldEffect(
        hold,
        in_flight=sum(in_flight),
        unreachable_nodes=name_other_nodes(ctx, holders),
        typos=list_typos(ctx, hold.event_types),
    )


def count_on_hold(ctx: OperationContext, hold: Hold) -> OnHoldCount:
    """Count what waits for this hold and no other."""
    counts = ctx.run_on_each_node(lambda conn: holds.count_on_hold(conn, hold))
    return OnHoldCount(
        sum(each.deliveries for each in counts),
        sum(each.events for each in counts),
        sum(each.behind for each in counts),
        any(each.is_capped for each in counts),
        sum(each.paused for each in counts),
    )

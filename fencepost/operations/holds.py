"""Starting and releasing holds."""

from collections.abc import Sequence
from dataclasses import replace
from uuid import UUID

from fencepost.deliveries.discard_gaps import DiscardGap, find_gaps
from fencepost.deliveries.holds import EVERYTHING, Hold, HoldEffect, OnHoldCount, check_types
from fencepost.errors import ConflictError, InvalidInputError, NotFoundError
from fencepost.models import Discard
from fencepost.operations.bulk import list_typos
from fencepost.operations.context import OperationContext
from fencepost.store.history.audit import validate_action_reason
from fencepost.store.sending import holds
from fencepost.store.sending.bulk import get_actions


def list_standing_holds(ctx: OperationContext) -> list[Hold]:
    """List the standing holds, oldest first. Tenants see none."""
    if ctx.caller.tenant is not None:
        return []
    return holds.list_holds(ctx.conn)


def get_hold(ctx: OperationContext, id_: UUID) -> Hold:
    """Return a hold, standing or released, or raise NotFoundError."""
    for hold in holds.list_holds(ctx.conn, [id_]):
        if hold.id == id_:
            return hold
    raise NotFoundError(f"There is no hold {id_}.")


def start_hold(ctx: OperationContext, types: Sequence[str] | None, reason: str) -> HoldEffect:
    """Hold these event types, or all for None. A repeated call checks the same hold again."""
    globs = check_types([EVERYTHING] if types is None else types)
    checked_reason = validate_action_reason(reason)
    if checked_reason is None:
        raise InvalidInputError("reason", "reason is required: say why you hold sending")
    with ctx.audited_transaction("hold.start") as (conn, actor):
        hold = holds.add_hold(conn, globs, checked_reason, actor=actor)
    in_force = holds.confirm_holds(ctx.conn)
    return replace(read_effect(ctx, hold), in_force=in_force)


def release_hold(ctx: OperationContext, id_: UUID, *, force: bool = False) -> Hold:
    """Release a hold. A repeated call changes nothing.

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
    return hold


def list_discard_gaps(ctx: OperationContext, hold: Hold | None = None) -> list[DiscardGap]:
    """List where recent discards of unsent events are incomplete: all, or those of a hold."""
    oldest = hold or next(iter(list_standing_holds(ctx)), None)
    discards = get_actions(ctx.conn, Discard, sorted(holds.list_discard_ids(ctx.conn, oldest)))
    return [gap for gap in find_gaps(discards) if hold is None or gap.concerns(hold.event_types)]


def read_effect(ctx: OperationContext, hold: Hold) -> HoldEffect:
    """Return what may still be sent despite a hold."""
    in_flight = holds.count_in_flight(ctx.conn, hold)
    return HoldEffect(hold, in_flight=in_flight, typos=list_typos(ctx, hold.event_types))


def count_on_hold(ctx: OperationContext, hold: Hold) -> OnHoldCount:
    """Count what waits for this hold and no other."""
    return holds.count_on_hold(ctx.conn, hold)

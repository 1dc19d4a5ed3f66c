"""How much a removal or an erasure gives up, before somebody confirms it."""

from collections.abc import Sequence
from uuid import UUID

from fencepost.health.account import MAX_COUNTED, Account
from fencepost.models import Subscription
from fencepost.operations.context import OperationContext
from fencepost.store.configuration.snapshot import count_unsent_deliveries, read_all_subscriptions
from fencepost.store.health.accounts import read_off_periods
from fencepost.store.history.deliveries import list_event_deliveries
from fencepost.text import format_count_with_noun


def describe_removal(ctx: OperationContext, subs: Sequence[Subscription]) -> str:
    """Describe what can never be sent once these subscriptions are removed."""
    counts = count_unsent_deliveries(ctx.conn, [sub.id for sub in subs], MAX_COUNTED + 1).values()
    missed = Account()
    for sub in subs:
        if sub.off_at:
            missed += Account(off_periods=read_off_periods(ctx.conn, sub.id, sub.off_at))
    return _describe_loss(
        ctx,
        waiting=sum(waiting for waiting, _ in counts),
        dead=sum(dead for _, dead in counts),
        missed=missed,
    )


def describe_tenant_removal(ctx: OperationContext, tenant: str) -> str:
    """Count a tenant's subscriptions, and describe what their removal gives up."""
    subs = read_all_subscriptions(ctx.conn, tenant=tenant)
    count = format_count_with_noun(len(subs), "subscription")
    return f"It has {count}. {describe_removal(ctx, subs)}"


def describe_erasure(ctx: OperationContext, event_id: UUID) -> str:
    """Describe the deliveries that can never be sent once an event's payload is erased."""
    deliveries = list_event_deliveries(ctx.conn, event_id)
    unsent = [d for d in deliveries if d.current_state != "DELIVERED" and not d.is_discarded]
    dead = sum(each.current_state == "DLQ" for each in unsent)
    return _describe_loss(ctx, waiting=len(unsent) - dead, dead=dead, missed=Account())


def _describe_loss(ctx: OperationContext, *, waiting: int, dead: int, missed: Account) -> str:
    is_customer = ctx.caller.tenant is not None
    parts = []
    if waiting:
        parts.append(_count(waiting, "waiting delivery", "waiting deliveries"))
    if dead and is_customer:
        parts.append(_count(dead, "failed delivery", "failed deliveries"))
    elif dead:
        parts.append(_count(dead, "dead letter", "dead letters"))
    if missed.has_missing:
        parts.append(f"{missed.in_words(missed.to_fetch)} from the time that it was off")
    if not parts:
        return "No delivery is waiting or has failed, so none is given up."
    return f"This gives up {' and '.join(parts)}, which can then never be sent."


def _count(number: int, noun: str, plural: str) -> str:
    words = format_count_with_noun(min(number, MAX_COUNTED), noun, plural)
    return f"over {words}" if number > MAX_COUNTED else words

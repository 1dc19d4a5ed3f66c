"""Resuming a paused subscription or tenant, and sending or discarding its waiting deliveries."""

from __future__ import annotations

import threading
import time
from datetime import datetime
from functools import partial
from typing import Final, NamedTuple
from uuid import UUID

from fencepost.deliveries.explanation import format_duration
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.states import WAITING
from fencepost.errors import ConflictError
from fencepost.models import Discard, Subscription, Tenant
from fencepost.operations import bulk
from fencepost.operations.context import OperationContext
from fencepost.operations.deliveries import nodes_for_list_filter
from fencepost.store.configuration import subscriptions, tenants
from fencepost.store.each_node import earliest_time
from fencepost.store.history import deliveries
from fencepost.store.sending import bulk as bulk_store

MAX_BACKLOG_COUNTED: Final = 100_000
DISCARD_TIMEOUT_SECONDS: Final = 10.0
"""How long resuming waits for the backlog to be discarded.

After that, workers finish the discard, and the subscription or tenant stays paused.
"""

_DISCARD_POLL_INTERVAL_SECONDS: Final = 0.1
_DISCARD_REASON: Final = "discarded on resuming"


class WaitingDeliveries(NamedTuple):
    """The deliveries that a resume would send, counted up to ``MAX_BACKLOG_COUNTED``."""

    number: int
    oldest_at: datetime | None

    def in_words(self, now: datetime) -> str:
        """Describe the number of waiting deliveries and the age of the oldest."""
        if self.oldest_at is None:
            return "No event waits."
        age = format_duration((now - self.oldest_at).total_seconds() * 1000)
        if self.number == 1:
            return f"1 event has waited for {age}."
        if self.number > MAX_BACKLOG_COUNTED:
            count = f"Over {MAX_BACKLOG_COUNTED:,}"
        else:
            count = f"{self.number:,}"
        return f"{count} events wait, the oldest for {age}."


def subscription_backlog_filter(id_: UUID) -> DeliveryFilter:
    """Return the list filter for a subscription's waiting deliveries."""
    return DeliveryFilter(sub=(id_,), state=tuple(sorted(WAITING)))


def tenant_backlog_filter(tenant: str) -> DeliveryFilter:
    """Return the list filter for a tenant's waiting deliveries."""
    return DeliveryFilter(tenant=(tenant,), state=tuple(sorted(WAITING)))


def count_waiting_deliveries(ctx: OperationContext, scope: DeliveryFilter) -> WaitingDeliveries:
    """Count the waiting deliveries on all reachable nodes."""
    count = partial(
        deliveries.count_and_oldest_created_at, scope=scope, maximum=MAX_BACKLOG_COUNTED + 1
    )
    counts_by_node = ctx.run_on_each_node(count, nodes_for_list_filter(ctx, scope))
    return WaitingDeliveries(
        sum(number for number, _ in counts_by_node),
        earliest_time(oldest for _, oldest in counts_by_node),
    )


def resume_subscription(
    ctx: OperationContext,
    id_: UUID,
    *,
    discard: bool = False,
    patience: float = DISCARD_TIMEOUT_SECONDS,
) -> Subscription:
    """Resume or turn on a subscription. With ``discard``, discard its waiting deliveries first."""
    if discard:
        ctx.switch_to_owner_node()
        if subscriptions.get_subscription(ctx.conn, id_).state == "paused":
            _discard_backlog(ctx, subscription_backlog_filter(id_), patience)
    with ctx.audited_transaction("subscription.resume", id_) as (conn, actor):
        return subscriptions.resume_subscription(conn, id_, actor=actor)


def resume_tenant(
    ctx: OperationContext,
    tenant: str,
    *,
    discard: bool = False,
    patience: float = DISCARD_TIMEOUT_SECONDS,
) -> Tenant:
    """Resume a tenant. With ``discard``, discard its waiting deliveries first."""
    if discard:
        ctx.switch_to_owner_node()
        if tenants.get_tenant(ctx.conn, tenant).state == "paused":
            _discard_backlog(ctx, tenant_backlog_filter(tenant), patience)
    with ctx.audited_transaction("tenant.resume", tenant) as (conn, actor):
        return tenants.resume_tenant(conn, tenant, actor=actor)


def _discard_backlog(ctx: OperationContext, scope: DeliveryFilter, max_wait_seconds: float) -> None:
    """Discard the deliveries that are waiting now. Raise ConflictError if that takes too long."""
    deadline = time.monotonic() + max_wait_seconds
    action = bulk.draft_discard(ctx, scope, reason=_DISCARD_REASON)
    if not action.eligible:
        return
    begin = partial(bulk_store.start_action, kind=Discard, id_=action.id, confirm=action.eligible)
    action = bulk.start_drafted_action(
        ctx, Discard, action.id, begin, asked={"reason": _DISCARD_REASON}
    )
    while action.state == "RUNNING" and time.monotonic() < deadline:
        action = _run_or_await_discard_batch(ctx, action)
    if action.state != "DONE":
        raise ConflictError(
            f"{action.discarded:,} of {action.eligible:,} events are discarded so far, so the pause"
            " stays. Try again in a minute."
        )


def _run_or_await_discard_batch(ctx: OperationContext, action: Discard) -> Discard:
    if ctx.caller.tenant is None:
        return bulk.run_discard_batch(ctx, action)
    # Wait for a worker to run the discard's batches. A tenant's database role cannot run them,
    # because it may not record which locked deliveries a batch has to leave for later.
    threading.Event().wait(_DISCARD_POLL_INTERVAL_SECONDS)
    return bulk.get_merged_action(ctx, Discard, action.id)

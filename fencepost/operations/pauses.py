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
from fencepost.operations.context import Context
from fencepost.operations.deliveries import nodes_for
from fencepost.store.configuration import subscriptions, tenants
from fencepost.store.each_node import earliest
from fencepost.store.history import deliveries
from fencepost.store.sending import bulk as bulk_store

MAX_COUNTED: Final = 100_000
PATIENCE_SECONDS: Final = 10.0
"""How long a resume waits for its discard. Workers finish a longer one, and the pause stays."""

_POLL_SECONDS: Final = 0.1
_REASON: Final = "discarded on resuming"


class Waiting(NamedTuple):
    """The deliveries that a resume would send. More than ``MAX_COUNTED`` are not counted."""

    number: int
    oldest_at: datetime | None

    def in_words(self, now: datetime) -> str:
        """Describe the number of waiting deliveries and the age of the oldest."""
        if self.oldest_at is None:
            return "No event waits."
        age = format_duration((now - self.oldest_at).total_seconds() * 1000)
        if self.number == 1:
            return f"1 event has waited for {age}."
        count = f"Over {MAX_COUNTED:,}" if self.number > MAX_COUNTED else f"{self.number:,}"
        return f"{count} events wait, the oldest for {age}."


def of_subscription(id_: UUID) -> DeliveryFilter:
    """Return the list filter for a subscription's waiting deliveries."""
    return DeliveryFilter(sub=(id_,), state=tuple(sorted(WAITING)))


def of_tenant(tenant: str) -> DeliveryFilter:
    """Return the list filter for a tenant's waiting deliveries."""
    return DeliveryFilter(tenant=(tenant,), state=tuple(sorted(WAITING)))


def read_waiting(ctx: Context, scope: DeliveryFilter) -> Waiting:
    """Count the waiting deliveries on all reachable nodes."""
    count = partial(deliveries.count_with_oldest, scope=scope, maximum=MAX_COUNTED + 1)
    found = ctx.each(count, nodes_for(ctx, scope))
    return Waiting(sum(number for number, _ in found), earliest(oldest for _, oldest in found))


def resume_subscription(
    ctx: Context, id_: UUID, *, discard: bool = False, patience: float = PATIENCE_SECONDS
) -> Subscription:
    """Resume or turn on a subscription. With ``discard``, discard its waiting deliveries first."""
    if discard:
        ctx.use_owner()
        if subscriptions.get_subscription(ctx.conn, id_).state == "paused":
            _discard(ctx, of_subscription(id_), patience)
    with ctx.acting("subscription.resume", id_) as (conn, actor):
        return subscriptions.resume_subscription(conn, id_, actor=actor)


def resume_tenant(
    ctx: Context, tenant: str, *, discard: bool = False, patience: float = PATIENCE_SECONDS
) -> Tenant:
    """Resume a tenant. With ``discard``, discard its waiting deliveries first."""
    if discard:
        ctx.use_owner()
        if tenants.get_tenant(ctx.conn, tenant).state == "paused":
            _discard(ctx, of_tenant(tenant), patience)
    with ctx.acting("tenant.resume", tenant) as (conn, actor):
        return tenants.resume_tenant(conn, tenant, actor=actor)


def _discard(ctx: Context, scope: DeliveryFilter, patience: float) -> None:
    """Discard the deliveries waiting now. Raise ConflictError if not done within ``patience``."""
    deadline = time.monotonic() + patience
    action = bulk.draft_discard(ctx, scope, reason=_REASON)
    if not action.eligible:
        return
    begin = partial(bulk_store.start, kind=Discard, id_=action.id, confirm=action.eligible)
    action = bulk.start(ctx, Discard, action.id, begin, asked={"reason": _REASON})
    while action.state == "RUNNING" and time.monotonic() < deadline:
        action = _advance(ctx, action)
    if action.state != "DONE":
        raise ConflictError(
            f"{action.discarded:,} of {action.eligible:,} events are discarded so far, so the pause"
            " stays. Try again in a minute."
        )


def _advance(ctx: Context, action: Discard) -> Discard:
    if ctx.caller.tenant is None:
        return bulk.advance_discard(ctx, action)
    # A tenant's database role lacks the right to set locked deliveries aside, so wait for a worker
    # to run the batches.
    threading.Event().wait(_POLL_SECONDS)
    return bulk.find(ctx, Discard, action.id)

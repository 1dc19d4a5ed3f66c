"""Changing the state of a subscription or a tenant. A resume can discard what has waited."""

import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import datetime
from functools import partial
from typing import Final
from uuid import UUID

from fencepost.deliveries.filters import MAX_VALUES_PER_FILTER, DeliveryFilter
from fencepost.deliveries.states import WAITING
from fencepost.errors import ConflictError
from fencepost.health.account import Account
from fencepost.models import Discard, Subscription, Tenant
from fencepost.operations import accounts, bulk, plans
from fencepost.operations.accounts import Shown
from fencepost.operations.context import OperationContext
from fencepost.store.configuration import subscriptions, tenants
from fencepost.store.rows import read_database_time
from fencepost.store.sending import replay_changes

DISCARD_TIMEOUT_SECONDS: Final = 10.0
"""How long resuming waits for the backlog to be discarded.

After that, workers finish the discard, and the subscription or tenant stays paused.
"""

_DISCARD_REASON: Final = "discarded on resuming"


def stop_subscription(
    ctx: OperationContext, id_: UUID, *, off: bool = False, reason: str | None = None
) -> Subscription:
    """Pause a subscription, or turn it off."""
    stop = subscriptions.turn_off_subscription if off else subscriptions.pause_subscription
    asked = {"reason": reason, "off": off or None}
    with ctx.audited_transaction("subscription.pause", id_, request_params=asked) as (conn, actor):
        if not off:
            plans.require_room_to_turn_on(ctx, subscriptions.lock_subscription(conn, id_))
        return stop(conn, id_, reason=reason, actor=actor, cause=ctx.caller.cause)


def remove_subscription(ctx: OperationContext, id_: UUID) -> Subscription:
    """Remove a subscription. Its waiting deliveries become dead letters."""
    with ctx.audited_transaction("subscription.remove", id_) as (conn, actor):
        return subscriptions.remove_subscription(conn, id_, actor=actor, cause=ctx.caller.cause)


def pause_tenant(ctx: OperationContext, tenant: str, *, reason: str | None = None) -> Tenant:
    """Hold a tenant's own deliveries until it is resumed."""
    asked = {"reason": reason}
    with ctx.audited_transaction("tenant.pause", tenant, request_params=asked) as (conn, actor):
        return tenants.pause_tenant(conn, tenant, reason=reason, actor=actor)


def count_paused_by_subscription(
    ctx: OperationContext, sub: Subscription, until: datetime | None = None
) -> Account:
    """Return the account of what a subscription lacks. A resume sends what it has as ``paused``."""
    return accounts.count_paused(ctx, [sub.id], sub.tenant, until)


def count_paused_by_tenant(
    ctx: OperationContext, tenant: str, until: datetime | None = None
) -> Account:
    """Return the same for a tenant, without the subscriptions that are paused or off themselves."""
    active, _ = subscriptions.list_active_and_stopped_ids(ctx.conn, tenant)
    return accounts.count_paused(ctx, active, tenant, until)


def resume_subscription(
    ctx: OperationContext,
    id_: UUID,
    *,
    discard: bool = False,
    shown: Shown | None = None,
    patience: float = DISCARD_TIMEOUT_SECONDS,
) -> Subscription:
    """Resume or turn on a subscription. With ``discard``, discard its waiting deliveries first.

    Raises MoreThanShownError.
    """
    require_room = partial(plans.require_room_to_turn_on, ctx)
    if (discard or shown) and (sub := subscriptions.get_subscription(ctx.conn, id_)).is_stopped:
        subscriptions.refuse_managed_to_tenant(ctx.conn, sub)  # before anything is discarded
        with ctx.transaction():  # first, so that a refusal discards nothing
            require_room(sub)
        until = _check_paused(ctx, shown, partial(count_paused_by_subscription, ctx, sub))
        if discard:
            replay_changes.withdraw_from(ctx.conn, [id_])
            _discard_backlog(ctx, DeliveryFilter(sub=(id_,), until=until), patience)
    with ctx.audited_transaction("subscription.resume", id_) as (conn, actor):
        return subscriptions.resume_subscription(
            conn, id_, actor=actor, cause=ctx.caller.cause, check=require_room
        )


def resume_tenant(
    ctx: OperationContext,
    tenant: str,
    *,
    discard: bool = False,
    shown: Shown | None = None,
    patience: float = DISCARD_TIMEOUT_SECONDS,
) -> Tenant:
    """Resume a tenant. With ``discard``, first discard the deliveries that this would send.

    Raises MoreThanShownError.
    """
    if (discard or shown) and tenants.get_tenant(ctx.conn, tenant).state == "paused":
        until = _check_paused(ctx, shown, partial(count_paused_by_tenant, ctx, tenant))
        if discard:
            active, stopped = subscriptions.list_active_and_stopped_ids(ctx.conn, tenant)
            replay_changes.withdraw_from(ctx.conn, active)
            for subs in _split_for_filter(active) if stopped else [()]:
                scope = DeliveryFilter(tenant=(tenant,), sub=subs, until=until)
                _discard_backlog(ctx, scope, patience)
    with ctx.audited_transaction("tenant.resume", tenant) as (conn, actor):
        return tenants.resume_tenant(conn, tenant, actor=actor)


def _check_paused(
    ctx: OperationContext, shown: Shown | None, count_until: Callable[[datetime], Account]
) -> datetime | None:
    """Check that no more is held than was shown, and return the time up to which that holds."""
    if shown is None:
        return None
    until = shown.until or read_database_time(ctx.conn)
    account = count_until(until)
    accounts.require_no_more_than_shown(shown, account.paused, account)
    return until


def _split_for_filter(ids: Sequence[UUID]) -> list[tuple[UUID, ...]]:
    """Return groups that each fit into the filter ``sub``."""
    starts = range(0, len(ids), MAX_VALUES_PER_FILTER)
    return [tuple(ids[start : start + MAX_VALUES_PER_FILTER]) for start in starts]


def _discard_backlog(ctx: OperationContext, scope: DeliveryFilter, max_wait_seconds: float) -> None:
    """Discard the deliveries that are waiting now. Raise ConflictError if that takes too long."""
    scope = replace(scope, state=tuple(sorted(WAITING)))
    deadline = time.monotonic() + max_wait_seconds
    action = bulk.draft_discard(ctx, scope, reason=_DISCARD_REASON)
    if not action.eligible:
        return
    action = bulk.start_own_draft(ctx, action)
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
    return bulk.await_progress(ctx, action)

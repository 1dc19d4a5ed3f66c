"""How many endpoints a tenant's plan allows. Only callers who are bound to the tenant are limited.

A tenant may add an endpoint while it has fewer than its limit, and turn one on while fewer are on.
A paused endpoint still collects events, so it counts as on, and can always be resumed.
"""

from dataclasses import dataclass
from typing import Final

from fencepost.errors import ConflictError
from fencepost.models import Subscription
from fencepost.operations.context import OperationContext
from fencepost.store.configuration import subscriptions
from fencepost.text import format_count_with_noun

_NOT_ON_PLAN: Final = "Endpoints are not on your plan. To change that, contact support."


@dataclass(frozen=True, slots=True)
class Allowance:
    """The caller's limit, if any, and its endpoints: all that count, and those that are not off."""

    maximum: int | None = None
    endpoints: int = 0
    on: int = 0

    @property
    def why_not_add(self) -> str | None:
        """Why the caller cannot add an endpoint, or None."""
        return self._explain(self.endpoints, "you have {count}. To add one, remove {excess}")

    def why_not_turn_on(self, sub: Subscription) -> str | None:
        """Return why the caller cannot resume or pause an endpoint that is off, or None."""
        if sub.state != "off" or sub.managed:
            return None
        return self._explain(
            self.on, "you have {count} on or paused. To turn this one on, turn off {excess}"
        )

    @property
    def is_overdrawn(self) -> bool:
        """Whether more are on than allowed, so that one that is turned off cannot come back."""
        return self.maximum is not None and self.on > self.maximum

    def _explain(self, count: int, advice: str) -> str | None:
        if self.maximum is None or count < self.maximum:
            return None
        if self.maximum == 0:
            return _NOT_ON_PLAN
        allowed = format_count_with_noun(self.maximum, "endpoint")
        advice = advice.format(count=f"{count:,}", excess=f"{count - self.maximum + 1:,}")
        return f"Your plan allows {allowed}, and {advice} first, or contact support."


def read_allowance(ctx: OperationContext) -> Allowance:
    """Return the caller's allowance. An operator's has no limit."""
    if ctx.caller.tenant is None:
        return Allowance()
    own_maximum, endpoints, on = subscriptions.read_endpoint_usage(ctx.conn, ctx.caller.tenant)
    maximum = ctx.settings.tenant_max_endpoints if own_maximum is None else own_maximum
    return Allowance(maximum, endpoints, on)


def require_room_to_add(ctx: OperationContext) -> None:
    """Raise ConflictError unless the caller may add an endpoint in this transaction."""
    if why := _lock_allowance(ctx).why_not_add:
        raise ConflictError(why)


def require_room_to_turn_on(ctx: OperationContext, sub: Subscription) -> None:
    """Raise ConflictError unless the caller may resume or pause ``sub`` in this transaction."""
    if why := _lock_allowance(ctx).why_not_turn_on(sub):
        raise ConflictError(why)


def _lock_allowance(ctx: OperationContext) -> Allowance:
    if ctx.caller.tenant is not None:
        subscriptions.serialize_tenant_limit_checks(ctx.conn, ctx.caller.tenant)
    return read_allowance(ctx)

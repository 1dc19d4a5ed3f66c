"""The action buttons of deliveries, subscriptions and tenants, with their confirmation texts."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from fencepost.dashboard.auth import Actor, Role
from fencepost.deliveries.models import Subscription, Tenant
from fencepost.deliveries.states import Cause, State, causes_from


@dataclass(frozen=True, slots=True)
class Action:
    """An action that a user can take."""

    name: str  # the last part of its URL
    label: str
    effect: str  # shown in the confirmation dialog
    role: Role
    icon: str
    kind: str = ""  # button style: "primary", "danger" or empty
    asks_reason: bool = False


OF_DELIVERIES: Final[Mapping[Cause, Action]] = {
    Cause.SEND_NOW: Action(
        "replay", "Send now", "The next attempt is made now and counts toward the limit.",
        Role.OPERATOR, "play", asks_reason=True,
    ),
    Cause.REPLAY: Action(
        "replay", "Replay",
        "It is sent again with the same webhook-id and a fresh set of attempts. A receiver "
        "that already processed it will see it again.",
        Role.OPERATOR, "replay", asks_reason=True,
    ),
    Cause.DISCARD: Action(
        "discard", "Discard",
        "It will never be sent again, and bulk replays skip it. Nothing is deleted.",
        Role.OPERATOR, "bin", "danger", asks_reason=True,
    ),
}  # fmt: skip

SENDING: Final = frozenset({Cause.SEND_NOW, Cause.REPLAY})

OF_SUBSCRIPTIONS: Final = (
    Action(
        "pause", "Pause", "Its deliveries are held, not dropped, until it is resumed.",
        Role.OPERATOR, "pause", asks_reason=True,
    ),
    Action(
        "resume", "Resume", "Its held deliveries are sent.", Role.OPERATOR, "play", "primary",
    ),
    Action(
        "test", "Send test event",
        "A worker sends it an ordinary delivery of type fencepost.test.", Role.OPERATOR, "arrow",
    ),
    Action(
        "rotate-secret", "Rotate secret",
        "A new signing secret is created. The old one stays valid for 24 hours, so that the "
        "receiver has time to switch.", Role.ADMIN, "loop",
    ),
    Action(
        "revoke-secret", "Revoke old secrets",
        "All secrets but the newest stop signing immediately. A receiver that still uses an old "
        "one will reject deliveries.", Role.ADMIN, "lock", "danger",
    ),
    Action(
        "remove", "Remove",
        "It receives no more events, and its pending deliveries move to the DLQ. Its history "
        "is kept.", Role.ADMIN, "bin", "danger",
    ),
)  # fmt: skip

OF_TENANTS: Final = (
    *(each for each in OF_SUBSCRIPTIONS if each.name in {"pause", "resume"}),
    Action(
        "update", "Set limits",
        "They apply to all its endpoints together, in addition to each endpoint's own.",
        Role.ADMIN, "pen",
    ),
)  # fmt: skip


def of_tenant(tenant: Tenant, actor: Actor) -> list[Action]:
    """Return the actions that ``actor`` may take on a tenant. No tenant changes its own terms."""
    if tenant.removed_at is not None or actor.tenant is not None:
        return []
    hidden = "pause" if tenant.state == "paused" else "resume"
    return [each for each in OF_TENANTS if each.name != hidden and actor.role.may(each.role)]


def of_delivery(state: State, *, is_discarded: bool, is_sendable: bool) -> list[Action]:
    """Return the actions available for a delivery in ``state``."""
    if is_discarded:
        return []
    possible = causes_from(state)
    if not is_sendable:
        possible -= SENDING
    return [action for cause, action in OF_DELIVERIES.items() if cause in possible]


def of_subscription(
    subscription: Subscription, role: Role, *, has_old_secrets: bool
) -> list[Action]:
    """Return the actions that ``role`` may take on a subscription."""
    if subscription.removed_at is not None:
        return []
    hidden = {"pause" if subscription.state == "paused" else "resume"}
    hidden |= set() if has_old_secrets else {"revoke-secret"}
    return [each for each in OF_SUBSCRIPTIONS if each.name not in hidden and role.may(each.role)]

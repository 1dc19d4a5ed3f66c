"""Actions on deliveries, subscriptions and tenants, as buttons."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final

from fencepost.dashboard.auth import Actor, Role
from fencepost.deliveries.states import Cause, causes_from
from fencepost.models import Delivery, Subscription, Tenant


@dataclass(frozen=True, slots=True)
class ActionButton:
    """An action that a user can take."""

    name: str  # the last segment of the action's URL
    label: str
    effect: str  # shown in the confirmation dialog
    role: Role
    icon: str
    kind: str = ""  # button style: "primary", "danger" or empty
    asks_reason: bool = False


DELIVERY_ACTION_BUTTONS: Final[Mapping[Cause, ActionButton]] = {
    Cause.SEND_NOW: ActionButton(
        "replay", "Replay",
        "The next attempt is made now. It counts toward the limit, except under three-days.",
        Role.OPERATOR, "replay", asks_reason=True,
    ),
    Cause.REPLAY: ActionButton(
        "replay", "Replay",
        "It is sent again with the same webhook-id and a fresh set of attempts. A receiver "
        "that already processed it will see it again.",
        Role.OPERATOR, "replay", asks_reason=True,
    ),
    Cause.DISCARD: ActionButton(
        "discard", "Discard",
        "It is not sent, unless an operator selects it for a replay. Nothing is deleted.",
        Role.OPERATOR, "bin", "danger", asks_reason=True,
    ),
}  # fmt: skip

SEND_NOW_AND_REPLAY_CAUSES: Final = frozenset({Cause.SEND_NOW, Cause.REPLAY})

SUBSCRIPTION_ACTION_BUTTONS: Final = (
    ActionButton(
        "pause", "Pause", "Its deliveries are held, not dropped, until it is resumed.",
        Role.OPERATOR, "pause", asks_reason=True,
    ),
    ActionButton(
        "turn-off", "Turn off",
        "It gets no events until it is turned on, and new ones do not wait for it. What it misses "
        "can be sent later.", Role.OPERATOR, "square", asks_reason=True,
    ),
    ActionButton(
        "resume", "Resume", "It gets its events again.", Role.OPERATOR, "play", "primary",
    ),
    ActionButton(
        "test", "Send test event",
        "Only this endpoint gets it, even if it is paused or off. It is signed like any other "
        "event, and is not retried.",
        Role.OPERATOR, "arrow",
    ),
    ActionButton(
        "reveal-secret", "Reveal secret",
        "Anyone who has the secret can forge requests to this endpoint.", Role.ADMIN, "lock",
    ),
    ActionButton(
        "rotate-secret", "Rotate secret",
        "A new signing secret is created. Until the old one stops, requests are signed with "
        "both, so that the receiver has time to switch.", Role.ADMIN, "loop",
    ),
    ActionButton(
        "revoke-secret", "Revoke old secrets",
        "All secrets but the newest stop signing immediately. A receiver that still uses an old "
        "one will reject deliveries.", Role.ADMIN, "lock", "danger",
    ),
    ActionButton(
        "remove", "Remove",
        "It receives no more events, and nothing can be replayed to it. Its history is kept.",
        Role.ADMIN, "bin", "danger",
    ),
)  # fmt: skip

_ED25519_BUTTON_OVERRIDES: Final = (
    ActionButton(
        "reveal-secret", "Show public key", "It only verifies requests, so anyone may have it.",
        Role.ADMIN, "lock",
    ),
    ActionButton(
        "rotate-secret", "Rotate key",
        "A new key pair is created. Until the old one stops, requests are signed with both, so "
        "that the receiver has time to fetch the new public key.", Role.ADMIN, "loop",
    ),
    ActionButton(
        "revoke-secret", "Revoke old keys",
        "All keys but the newest stop signing immediately. A receiver that still uses an old "
        "public key or secret will reject deliveries.", Role.ADMIN, "lock", "danger",
    ),
)  # fmt: skip
"""The actions that replace those of the same name if a subscription signs with ``ed25519``."""

_ROTATE_HELP_IF_ONE_SIGNATURE: Final = (
    "A new signing secret is created. The header holds one signature, so the old secret signs "
    "until it stops, and the new one from then on. Let the receiver accept both meanwhile."
)

REMOVE_TENANT_BUTTON: Final = ActionButton(
    "remove", "Remove",
    "Its tokens and portal sessions end, and its endpoints, payloads, stored responses and daily "
    "counts are erased for good. Its events are refused until it is created again.",
    Role.ADMIN, "bin", "danger",
)  # fmt: skip
TENANT_ACTION_BUTTONS: Final = (
    *(each for each in SUBSCRIPTION_ACTION_BUTTONS if each.name in {"pause", "resume"}),
    ActionButton(
        "update", "Set limits",
        "Requests are limited for all its endpoints together, besides each endpoint's own limits.",
        Role.ADMIN, "pen",
    ),
    REMOVE_TENANT_BUTTON,
)  # fmt: skip


def buttons_for_tenant(tenant: Tenant, actor: Actor) -> list[ActionButton]:
    """Return the actions that ``actor`` may take on a tenant. A tenant-bound actor gets none."""
    if tenant.removed_at is not None or actor.tenant is not None:
        return []
    hidden = "pause" if tenant.state == "paused" else "resume"
    return [
        each
        for each in TENANT_ACTION_BUTTONS
        if each.name != hidden and actor.role.is_at_least(each.role)
    ]


def buttons_for_delivery(
    delivery: Delivery, *, is_sendable: bool, is_customer: bool
) -> list[ActionButton]:
    """Return the actions available for a delivery. Only an operator undoes a discard."""
    if delivery.is_discarded and (is_customer or delivery.dead_reason == "filtered"):
        return []
    possible = causes_from(delivery.current_state)
    if delivery.discarded_at:
        possible -= {Cause.DISCARD}
    if not is_sendable:
        possible -= SEND_NOW_AND_REPLAY_CAUSES
    return [action for cause, action in DELIVERY_ACTION_BUTTONS.items() if cause in possible]


def adapt_to_hold(buttons: list[ActionButton]) -> list[ActionButton]:
    """Return a delivery's actions as they are while its type is on hold."""
    send_now = DELIVERY_ACTION_BUTTONS[Cause.SEND_NOW]
    replay = DELIVERY_ACTION_BUTTONS[Cause.REPLAY]
    later = replace(replay, effect=f"{replay.effect} It waits while its type is on hold.")
    return [later if each is replay else each for each in buttons if each is not send_now]


def is_read_only(subscription: Subscription, actor: Actor) -> bool:
    """Return whether a subscription is managed, and ``actor`` is on the customer's side."""
    return subscription.managed and actor.tenant is not None


def buttons_for_subscription(
    subscription: Subscription, actor: Actor, *, has_old_secrets: bool, stays_off: bool = False
) -> list[ActionButton]:
    """Return the actions that ``actor`` may take on a subscription."""
    if subscription.removed_at is not None:
        return []
    hidden = {"pause"} if subscription.is_stopped else {"resume"}
    if subscription.state == "off":
        hidden.add("turn-off")
    if stays_off:
        hidden.add("resume")
    if not has_old_secrets:
        hidden.add("revoke-secret")
    if subscription.signature_scheme == "ed25519":
        hidden.add("reveal-secret")
    if is_read_only(subscription, actor):
        hidden = {each.name for each in SUBSCRIPTION_ACTION_BUTTONS} - {"test"}
    offered = (
        each
        for each in SUBSCRIPTION_ACTION_BUTTONS
        if each.name not in hidden and actor.role.is_at_least(each.role)
    )
    return [reword_action_for_subscription(subscription, each) for each in offered]


def reword_action_for_subscription(
    subscription: Subscription, action: ActionButton
) -> ActionButton:
    """Return an action in the words that fit the subscription's signature scheme and state."""
    if subscription.state == "off" and action.name == "resume":
        return replace(action, label="Turn on")
    if subscription.signs_with_one_secret and action.name == "rotate-secret":
        return replace(action, effect=_ROTATE_HELP_IF_ONE_SIGNATURE)
    if subscription.signature_scheme != "ed25519":
        return action
    return next((each for each in _ED25519_BUTTON_OVERRIDES if each.name == action.name), action)

"""A subscription's states, and the one table of its changes.

The store's guards, the worker's automatic stops, incidents, notices, alerts and the reference all
read ``CHANGES``. A tenant's pause is no state of its subscriptions: it holds their deliveries, and
leaves them as they are.
"""

from collections.abc import Mapping
from enum import StrEnum
from typing import Final, NamedTuple


class SubscriptionState(StrEnum):
    """What a subscription does with its events."""

    ACTIVE = "active"
    PAUSED = "paused"
    OFF = "off"
    REMOVED = "removed"


class ChangeCause(StrEnum):
    """Who or what changes a subscription's state."""

    OPERATOR = "operator"
    CUSTOMER = "customer"
    CONFIGURATION = "configuration"
    GONE = "gone"
    FAILING = "failing"
    TENANT_REMOVED = "tenant_removed"

    @property
    def is_automatic(self) -> bool:
        """Whether a worker made the change, because of how the endpoint answered."""
        return self in {ChangeCause.GONE, ChangeCause.FAILING}


class Audience(StrEnum):
    """Who can be told of a change: the customer by notice and e-mail, the operator by an alert."""

    CUSTOMER = "customer"
    OPERATOR = "operator"


class StateChange(NamedTuple):
    """A change from any of ``sources`` to ``target``."""

    sources: tuple[SubscriptionState, ...]
    target: SubscriptionState
    cause: ChangeCause
    told: tuple[Audience, ...] = ()


_ACTIVE, _PAUSED, _OFF, _REMOVED = SubscriptionState
_CUSTOMER: Final = (Audience.CUSTOMER,)
_OPERATOR: Final = (Audience.OPERATOR,)

CHANGES: Final = (
    StateChange((_ACTIVE, _OFF), _PAUSED, ChangeCause.OPERATOR, _CUSTOMER + _OPERATOR),
    StateChange((_ACTIVE, _OFF), _PAUSED, ChangeCause.CUSTOMER, _OPERATOR),
    StateChange((_ACTIVE,), _PAUSED, ChangeCause.CONFIGURATION),
    StateChange((_ACTIVE,), _PAUSED, ChangeCause.GONE, _CUSTOMER + _OPERATOR),
    StateChange((_ACTIVE,), _PAUSED, ChangeCause.FAILING, _CUSTOMER + _OPERATOR),
    StateChange((_ACTIVE, _PAUSED), _OFF, ChangeCause.OPERATOR, _CUSTOMER),
    StateChange((_ACTIVE, _PAUSED), _OFF, ChangeCause.CUSTOMER),
    StateChange((_ACTIVE, _PAUSED), _OFF, ChangeCause.CONFIGURATION),
    StateChange((_ACTIVE,), _OFF, ChangeCause.GONE, _CUSTOMER + _OPERATOR),
    StateChange((_PAUSED, _OFF), _ACTIVE, ChangeCause.OPERATOR),
    StateChange((_PAUSED, _OFF), _ACTIVE, ChangeCause.CUSTOMER),
    StateChange((_ACTIVE, _PAUSED, _OFF), _REMOVED, ChangeCause.OPERATOR),
    StateChange((_ACTIVE, _PAUSED, _OFF), _REMOVED, ChangeCause.CUSTOMER),
    StateChange((_ACTIVE, _PAUSED, _OFF), _REMOVED, ChangeCause.GONE),
    StateChange((_ACTIVE, _PAUSED, _OFF), _REMOVED, ChangeCause.TENANT_REMOVED),
)
"""Every change there is. A request for any other changes nothing."""

GONE_REASON: Final = "the endpoint answered 410 Gone"
"""The reason that people read for the cause ``gone``."""

_MADE_BY: Final[Mapping[ChangeCause, str]] = {
    ChangeCause.OPERATOR: "An operator, or `apply`",
    ChangeCause.CUSTOMER: "The customer, in the portal or by the API",
    ChangeCause.CONFIGURATION: "`apply`, as its file says",
    ChangeCause.GONE: "A worker, after a 410",
    ChangeCause.FAILING: "A worker, after five days without a success",
    ChangeCause.TENANT_REMOVED: "An operator who removes its tenant",
}
_WAITING_EVENTS_AND_INCIDENT: Final[Mapping[SubscriptionState, tuple[str, str]]] = {
    _PAUSED: ("Go on waiting", "Stays open"),
    _OFF: ("Go on waiting", "Ends, but its events still count as missing"),
    _ACTIVE: ("Are sent, unless you discard them", "Goes on until a success"),
    _REMOVED: ("Become dead letters", "Is settled"),
}


def find_change(target: SubscriptionState, cause: ChangeCause) -> StateChange:
    """Return the change to a state for a cause."""
    return next(each for each in CHANGES if each.target is target and each.cause is cause)


def causes_told_to(audience: Audience, target: SubscriptionState) -> list[str]:
    """Return the causes for which an audience is told of a change to a state."""
    return [each.cause for each in CHANGES if each.target is target and audience in each.told]


def changes_as_markdown() -> str:
    """Return the table of changes for the reference."""
    lines = [
        "| From | To | Cause | Made by | Waiting events | An open incident | Who is told |",
        "|---|---|---|---|---|---|---|",
    ]
    for change in CHANGES:
        made_by = _MADE_BY[change.cause]
        waiting, incident = _WAITING_EVENTS_AND_INCIDENT[change.target]
        if change is find_change(_REMOVED, ChangeCause.GONE):
            made_by += ", if it is managed"
            waiting = "Are discarded"
        cells = (
            ", ".join(change.sources),
            change.target,
            f"`{change.cause}`",
            made_by,
            waiting,
            incident,
            " and ".join(change.told) or "nobody",
        )
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)

"""The shapes that ``fencepost listen`` exchanges with the API."""

from typing import (
    Annotated,
    Any,
    NotRequired,
    TypedDict,
)

from msgspec import Meta

from fencepost.shapes.common import Id, Moment, TenantOrAll
from fencepost.shapes.deliveries import TransformedBody
from fencepost.shapes.subscriptions import EventTypes, Subscription, SubscriptionName, TrialOutcome


class ListenRequest(TypedDict, total=False):
    """What to listen to. By default, the events of the token's tenant or those without one."""

    subscription: Annotated[SubscriptionName, Meta(description="its id or name")]
    tenant: TenantOrAll | None
    event_types: Annotated[EventTypes | None, Meta(description="only these")]
    cursor: Annotated[str, Meta(description="from the previous response; omit to start now")]


class PolledEvent(TypedDict):
    """A new event, as the request that a worker would make of it."""

    event_id: Id
    event_type: str
    published_at: Moment
    outcome: TrialOutcome
    message: Annotated[str | None, Meta(description="the condition that was false, or the error")]
    body: Annotated[TransformedBody | None, Meta(description="null unless `outcome` is `sent`")]
    headers: Annotated[dict[str, str], Meta(description="without timestamp, signature and secrets")]
    header_parts: NotRequired[
        Annotated[dict[str, str], Meta(description="the event's values for header templates")]
    ]


class PollResult(TypedDict):
    """The next events. If there are none, wait a moment before polling again."""

    data: list[PolledEvent]
    cursor: str
    tenant: str | None
    subscription: Subscription | None
    signature: NotRequired[
        Annotated[
            dict[str, Any],
            Meta(description="without a subscription: the signature's fields that a new one gets"),
        ]
    ]

"""Bulk replays and discards: what is asked for, and how they stand."""

from __future__ import annotations

from typing import Annotated, Final, Literal, TypeAlias, TypedDict

from msgspec import Meta

from fencepost.deliveries.models import FASTEST_REPLAY
from fencepost.shapes.filters import DeliveryFilter
from fencepost.shapes.values import Count, Id, Moment, Reason

Rate: TypeAlias = Annotated[
    float,
    Meta(gt=0, le=FASTEST_REPLAY, description="to each subscription; null: as fast as it goes"),
]
Order: TypeAlias = Literal["oldest_first", "newest_first"]
Filter: TypeAlias = dict[str, list[str]]

BULK_STATES: Final = ("DRAFT", "RUNNING", "PAUSED", "CANCELLED", "DONE", "FAILED")


class Because(TypedDict, total=False):
    """Why something is done."""

    reason: Reason | None


class Draft(Because):
    """What a bulk action is to touch; without `state` the dead letter queue is meant."""

    filter: DeliveryFilter


class Start(Because, total=False):
    """The order to begin with a draft."""

    confirm: Annotated[
        Annotated[int, Meta(ge=0, le=2**53 - 1)] | None,
        Meta(description="must equal `eligible`, where given"),
    ]


class Pace(TypedDict, total=False):
    """How a bulk replay goes about it."""

    rate_per_second: Rate | None
    order: Order | None


class ReplayDraft(Draft, Pace):
    """What is to be sent again, and how."""


class ReplayStart(Start, Pace):
    """The order to begin; what is not said stays as drafted."""


class Bulk(TypedDict):
    """What replays and discards have in common."""

    id: Id
    state: Annotated[str, Meta(extra_json_schema={"enum": [*BULK_STATES]})]
    filter: Annotated[Filter, Meta(description="as the list of deliveries takes it")]
    reason: str | None
    matched: Annotated[int, Meta(description="deliveries in the filter when it was drafted")]
    eligible: Annotated[int, Meta(description="of those, the ones that can be acted on")]
    skipped: Annotated[int, Meta(description="of those, the ones that changed or were refused")]
    remaining: Count
    failure: str | None
    created_by: str
    created_at: Moment
    expires_at: Annotated[Moment, Meta(description="when a draft is good no more")]
    started_by: str | None
    started_at: Moment | None
    finished_at: Moment | None


class Discard(Bulk):
    """A bulk discard, from its draft on."""

    discarded: Count


class ReplayPart(TypedDict):
    """What a bulk replay sends to one subscription."""

    subscription_id: Id
    eligible: Count
    requeued: Count


class Replay(Bulk):
    """A bulk replay, from its draft on."""

    order: Order
    rate_per_second: float | None
    already_delivered: Annotated[int, Meta(description="of the eligible, when it was drafted")]
    not_eligible: Annotated[dict[str, int], Meta(description="how many cannot be, by the reason")]
    requeued: Count
    delivered: Count
    failed: Count
    passed_on: Annotated[int, Meta(description="taken over by another replay")]
    in_flight: Count
    first_failures: Annotated[list[Id], Meta(description="deliveries that failed again")]
    paused_reason: str | None


class DetailedReplay(Replay):
    """A bulk replay, and the subscriptions with the most of it."""

    subscriptions: list[ReplayPart]

"""The shapes of holds."""

from typing import Annotated, TypedDict

from msgspec import Meta

from fencepost.deliveries.holds import MAX_TYPES
from fencepost.shapes.common import LINE, Id, Moment
from fencepost.shapes.queries import Glob
from fencepost.text import MAX_AUDIT_REASON_LENGTH


class HoldTerms(TypedDict, total=False):
    """What a hold covers."""

    event_types: Annotated[
        Annotated[list[Glob], Meta(min_length=1, max_length=MAX_TYPES)] | None,
        Meta(description="the types to hold; all if left out"),
    ]


class NewHold(HoldTerms):
    """A request to hold sending."""

    reason: Annotated[
        str,
        Meta(
            description="one line, which every operator's page shows",
            min_length=1,
            max_length=MAX_AUDIT_REASON_LENGTH,
            examples=["the last deploy sends wrong totals"],
            extra_json_schema=LINE,
        ),
    ]


class HoldRelease(TypedDict, total=False):
    """A request to release a hold."""

    force: Annotated[
        bool | None, Meta(description="release it although a discard of its events is incomplete")
    ]


class Hold(TypedDict):
    """A stop to the sending of some event types, or of all."""

    id: Id
    event_types: Annotated[list[str], Meta(description="the types on hold; `*` is all")]
    reason: Annotated[str, Meta(description="why they are on hold")]
    started_by: Annotated[str, Meta(description="who started it")]
    started_at: Annotated[Moment, Meta(description="when it was started")]
    released_by: Annotated[str | None, Meta(description="who released it")]
    released_at: Annotated[Moment | None, Meta(description="when; null while it stands")]


class Holds(TypedDict):
    """The standing holds, oldest first."""

    data: list[Hold]


class StartedHold(Hold):
    """A hold, and what may still be sent despite it."""

    in_force: Annotated[bool, Meta(description="whether no worker can begin another attempt")]
    in_flight: Annotated[int, Meta(description="requests that had begun, and have not ended")]
    warnings: Annotated[list[str], Meta(description="why it is not in force, and likely typos")]

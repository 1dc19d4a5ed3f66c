"""The shapes of incidents and test messages."""

from typing import (
    Annotated,
    Literal,
    NotRequired,
    TypedDict,
)

from msgspec import Meta

from fencepost.health.incidents import HistoryStepKind, IncidentEnd, IncidentStage
from fencepost.health.story import IncidentTimelineEntryKind
from fencepost.shapes.bulk import Discard, Replay
from fencepost.shapes.common import Count, Id, Moment
from fencepost.shapes.tenants import Address


class Incident(TypedDict):
    """An endpoint's trouble, from its first failure until no event is missing."""

    id: Id
    subscription_id: Id
    tenant: Annotated[str | None, Meta(description="the subscription's")]
    stage: Annotated[
        str, Meta(description="how far it has come", extra_json_schema={"enum": [*IncidentStage]})
    ]
    cause: Annotated[str, Meta(description="the error class of its last failure")]
    status: Annotated[int | None, Meta(description="the HTTP status of its last failure")]
    began_at: Annotated[Moment, Meta(description="its first failure")]
    last_failure_at: Annotated[Moment, Meta(description="its latest failure")]
    told_at: Annotated[Moment | None, Meta(description="when its first notice was published")]
    pauses_at: Annotated[
        Moment | None,
        Meta(description="from when a failure pauses the subscription; idle days move it"),
    ]
    pause_cause: Annotated[
        str | None, Meta(description="while it is paused: gone, failing or manual")
    ]
    recovered_at: Annotated[Moment | None, Meta(description="the success that ended the trouble")]
    settled_at: Annotated[Moment | None, Meta(description="since when nothing is left to do")]
    ended_by: NotRequired[
        Annotated[
            str | None,
            Meta(description=f"once it is closed: {', '.join(IncidentEnd)}"),
        ]
    ]
    relapses: Annotated[int, Meta(description="how often it failed again soon after a recovery")]


class IncidentAccount(TypedDict):
    """Where an incident's events are. Until it is settled, it has all that its endpoint lacks."""

    touched: Annotated[int, Meta(description="all of them")]
    affected: NotRequired[
        Annotated[int, Meta(description="those of this incident, without those of other times")]
    ]
    arrived: Annotated[int, Meta(description="delivered since")]
    waiting: Annotated[int, Meta(description="queued, in flight or waiting to retry")]
    held: NotRequired[Annotated[int, Meta(description="waiting for the end of a pause")]]
    dead: Annotated[int, Meta(description="in the dead letter queue")]
    discarded: Count
    filtered: NotRequired[Annotated[int, Meta(description="waited, and were then filtered out")]]
    erased: NotRequired[Annotated[int, Meta(description="erased before they arrived")]]
    passed_by: NotRequired[Annotated[int, Meta(description="published while the endpoint was off")]]
    missing: NotRequired[Annotated[int, Meta(description="those that `send-missing` would send")]]
    stranded: NotRequired[
        Annotated[int, Meta(description="those that `discard-missing` would give up on")]
    ]
    is_capped: Annotated[bool, Meta(description="a count has stopped above 100,000")]


class IncidentEntry(TypedDict):
    """A line of an incident's timeline."""

    at: Moment
    kind: Annotated[
        str,
        Meta(
            description="what it is about",
            extra_json_schema={"enum": [*IncidentTimelineEntryKind, *HistoryStepKind]},
        ),
    ]
    summary: Annotated[str, Meta(description="what happened, for people")]
    detail: Annotated[str | None, Meta(description="more about it, for people")]
    delivery_id: Annotated[Id | None, Meta(description="the delivery of a failure")]
    replay_id: Id | None


class DetailedIncident(Incident):
    """An incident with its timeline, and the account of its events."""

    summary: Annotated[str, Meta(description="where it stands, for people")]
    account: Annotated[IncidentAccount, Meta(description="what has become of its deliveries")]
    timeline: Annotated[list[IncidentEntry], Meta(description="what happened, oldest first")]


class Confirmation(TypedDict, total=False):
    """A request to act on an incident's events."""

    count: Annotated[
        Annotated[int, Meta(ge=0, le=2**53 - 1)] | None,
        Meta(description="if set, the call is refused if it would act on more events"),
    ]


class DiscardedMissing(TypedDict):
    """What was done to give up on an incident's missing events."""

    discards: Annotated[
        list[Discard], Meta(description="of its dead letters, and of erased events that still wait")
    ]
    passed_by: Annotated[int, Meta(description="events that had passed it by, and were given up")]


class SentMissing(TypedDict):
    """What was done to send an incident's missing events."""

    resumed: Annotated[bool, Meta(description="whether the subscription was resumed")]
    replay: Annotated[Replay | None, Meta(description="null if nothing had to be sent again")]
    backfills: NotRequired[
        Annotated[list[Replay], Meta(description="one for each time in which events passed it by")]
    ]


class NewTestMail(TypedDict):
    """A request for a test message."""

    recipient: Annotated[Address, Meta(description="an e-mail address")]


class TestMail(TypedDict):
    """A test message, and what has become of it."""

    id: Id
    recipient: Annotated[str, Meta(description="an e-mail address")]
    state: Annotated[
        Literal["waiting", "sent", "failed"], Meta(description="`sent` if the server took it")
    ]
    last_error: Annotated[str | None, Meta(description="why it was not sent")]
    created_at: Moment

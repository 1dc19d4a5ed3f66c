"""The shapes of incidents and test messages."""

from __future__ import annotations

from typing import (
    Annotated,
    Literal,
    TypedDict,
)

from msgspec import Meta

from fencepost.health.incidents import HistoryStepKind, IncidentStage
from fencepost.health.story import IncidentTimelineEntryKind
from fencepost.shapes.bulk import Replay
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
    told_at: Annotated[Moment | None, Meta(description="when its first notice was published")]
    pauses_at: Annotated[
        Moment | None, Meta(description="from when a failure pauses the subscription")
    ]
    pause_cause: Annotated[
        str | None, Meta(description="while it is paused: gone, failing or manual")
    ]
    recovered_at: Annotated[Moment | None, Meta(description="the success that ended the trouble")]
    settled_at: Annotated[Moment | None, Meta(description="when no event was missing any more")]
    relapses: Annotated[int, Meta(description="how often it failed again soon after a recovery")]


class IncidentAccount(TypedDict):
    """What has become of the deliveries that an incident delayed or lost."""

    touched: Annotated[int, Meta(description="all of them")]
    arrived: Annotated[int, Meta(description="delivered since")]
    waiting: Annotated[int, Meta(description="queued, in flight or waiting to retry")]
    dead: Annotated[int, Meta(description="in the dead letter queue")]
    discarded: Count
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


class SentMissing(TypedDict):
    """What was done to send an incident's missing events."""

    resumed: Annotated[bool, Meta(description="whether the subscription was resumed")]
    replay: Annotated[Replay | None, Meta(description="null if nothing had to be sent again")]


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

"""Events and their deliveries, and all that is told of one."""

from __future__ import annotations

from typing import Annotated, Final, TypeAlias, TypedDict

from msgspec import Meta

from fencepost.deliveries.models import ErrorClass
from fencepost.deliveries.states import Fact, State
from fencepost.deliveries.timeline import SegmentKind, WaitedFor
from fencepost.shapes.values import Count, Detail, Id, Moment, StateName

KINDS: Final = ("delivery", "event", "replay", "subscription", "worker")

RowState: TypeAlias = Annotated[str, Meta(extra_json_schema={"enum": [*State, *Fact]})]
Error: TypeAlias = Annotated[str, Meta(extra_json_schema={"enum": [*ErrorClass]})]
Headers: TypeAlias = list[tuple[str, str]]


class Published(TypedDict):
    """An event that is committed."""

    id: Id
    duplicate: Annotated[bool, Meta(description="its idempotency key was known: this is the first")]


class PublishedBatch(TypedDict):
    """The events of a batch, in its order."""

    events: list[Published]


class Delivery(TypedDict):
    """One event on its way to one subscription."""

    id: Id
    event_id: Id
    event_type: str
    subscription_id: Id
    state: StateName
    attempt_count: Annotated[int, Meta(ge=0, description="requests so far, replays included")]
    max_attempts: Count
    next_attempt_at: Moment | None
    worker_id: Annotated[str | None, Meta(description="who holds it, or held it last")]
    fencing_token: Count
    lease_expires_at: Moment | None
    last_status: int | None
    last_error: Error | None
    dead_reason: Annotated[str | None, Meta(description="why it is in the dead letter queue")]
    dead_at: Moment | None
    discarded_at: Moment | None
    replay_id: Annotated[Id | None, Meta(description="the bulk replay that touched it last")]
    created_at: Moment
    updated_at: Moment


class Event(TypedDict):
    """What a producer published, without its payload."""

    id: Id
    event_type: str
    content_type: str
    payload_bytes: Count
    idempotency_key: str | None
    traceparent: Annotated[
        str | None,
        Meta(description="the trace that it was published in, as W3C Trace Context has it"),
    ]
    published_at: Moment
    erased_at: Moment | None
    deliveries: Annotated[
        list[Delivery] | None, Meta(description="null until it has met its subscriptions")
    ]


class Row(TypedDict):
    """One row of a delivery's trail: a move, or a fact that explains one."""

    seq: Annotated[int, Meta(ge=1)]
    state: RowState
    at: Moment
    worker_id: str | None
    fencing_token: Count | None
    http_status_code: int | None
    latency_ms: Count | None
    error_message: str | None
    detail: Detail | None


class Segment(TypedDict):
    """One stretch of a delivery's time."""

    kind: Annotated[str, Meta(extra_json_schema={"enum": [*SegmentKind]})]
    start_ms: Annotated[int, Meta(description="since the first row")]
    duration_ms: Count
    worker_id: str | None
    fencing_token: Count | None
    attempt: Count | None
    outcome: Annotated[str | None, Meta(description="the state of the row that ended it")]
    waited_for: Annotated[str, Meta(extra_json_schema={"enum": [*WaitedFor]})] | None
    is_open: bool
    seq: Annotated[int | None, Meta(description="of the row that began it")]


class FencedWrite(TypedDict):
    """A late write of a worker that had lost its lease; it was refused."""

    worker_id: str
    fencing_token: Count
    would_write: str
    at: Moment
    detail: Detail | None


class Explanation(TypedDict):
    """Why a delivery stands where it does, in words."""

    state: str
    next: str
    next_at: Moment | None
    causes: Annotated[list[str], Meta(description="what went wrong or took long, gravest first")]


class Trail(TypedDict):
    """The trail of a delivery, what it makes of the time, and refused late writes."""

    rows: list[Row]
    segments: list[Segment]
    fenced: list[FencedWrite]


class Timeline(Trail):
    """The story of a delivery."""

    explanation: Explanation


class Answer(TypedDict):
    """What a receiver answered, as far as it was kept."""

    status: int
    headers: Headers
    body_base64: str
    is_truncated: bool


class Attempt(TypedDict):
    """One HTTP request of a delivery; headers and URL have their secrets masked."""

    delivery_id: Id
    attempt: Count
    url: str
    ip: str | None
    headers: Headers
    steps: Annotated[dict[str, float], Meta(description="milliseconds of each step")]
    rows: list[Row]
    response: Annotated[Answer | None, Meta(description="for operators, where one was kept")]
    response_fault: Annotated[str | None, Meta(description="why a kept answer cannot be opened")]


class Payload(TypedDict):
    """A payload, exactly as it was published."""

    event_id: Id
    event_type: str
    content_type: str
    bytes: Count
    sha256: str
    payload_base64: str


class DeadGroup(TypedDict):
    """Dead letters of one subscription that died of the same."""

    subscription_id: Id
    subscription: Annotated[str | None, Meta(description="its name")]
    error: Annotated[str | None, Meta(description="the class of the last failure")]
    status: Annotated[int | None, Meta(description="of the last answer; null where none came")]
    count: Count
    first_at: Moment
    last_at: Moment
    sample_id: Annotated[Id, Meta(description="the last of them to die")]
    said: Annotated[str | None, Meta(description="what its failure said")]
    obstacle: Annotated[str | None, Meta(description="why none of them can be sent again")]


class DeadGroups(TypedDict):
    """The dead letters that nobody gave up, by what they died of, the largest group first."""

    data: list[DeadGroup]
    as_of: Annotated[Moment | None, Meta(description="when many were counted; null: just now")]
    newest: Annotated[int | None, Meta(description="only so many were looked at; null: all")]
    is_cut: Annotated[bool, Meta(description="there are smaller groups besides")]


class Found(TypedDict):
    """Something that was looked for."""

    kind: Annotated[str, Meta(extra_json_schema={"enum": [*KINDS]})]
    id: Annotated[str, Meta(description="of a worker its name")]
    label: str
    at: Moment | None


class FoundThings(TypedDict):
    """What was found; what matches in whole comes alone."""

    data: list[Found]

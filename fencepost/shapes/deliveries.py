"""The shapes of events, deliveries and their timelines."""

from typing import (
    Annotated,
    Literal,
    TypedDict,
)

from msgspec import Meta

from fencepost.deliveries.states import Fact, State
from fencepost.deliveries.timeline import SegmentKind, WaitReason
from fencepost.models import ErrorClass
from fencepost.shapes.common import SEARCH_KINDS, Count, Detail, Id, Moment, StateName

type RowState = Annotated[str, Meta(extra_json_schema={"enum": [*State, *Fact]})]
type Error = Annotated[str, Meta(extra_json_schema={"enum": [*ErrorClass]})]
type Headers = list[tuple[str, str]]


class PublishedEvent(TypedDict):
    """A committed event."""

    id: Id
    duplicate: Annotated[bool, Meta(description="the key was used before; `id` is the original")]


class PublishedBatch(TypedDict):
    """The events of a batch, in the order they were sent."""

    events: list[PublishedEvent]


class Delivery(TypedDict):
    """One event on its way to one subscription."""

    id: Id
    event_id: Id
    event_type: str
    subscription_id: Id
    tenant: Annotated[str | None, Meta(description="its owner; null for a delivery to `*`")]
    state: StateName
    attempt_count: Annotated[int, Meta(ge=0, description="requests so far, replays included")]
    max_attempts: Count
    next_attempt_at: Moment | None
    deferred_for: Annotated[
        Literal["endpoint", "hold"] | None,
        Meta(description="what it waits for even when due: a down `endpoint`, or a `hold`"),
    ]
    worker_id: Annotated[str | None, Meta(description="the current or last lease holder")]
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


class FilteredSubscription(TypedDict):
    """A subscription whose filter left an event out."""

    subscription_id: Id
    name: str
    condition: Annotated[str, Meta(description="the part of the filter that was false")]


class Event(TypedDict):
    """What a producer published, without its payload."""

    id: Id
    event_type: str
    content_type: str
    payload_bytes: Count
    idempotency_key: str | None
    tenant: str | None
    refs: Annotated[dict[str, str], Meta(description="the references that it can be found by")]
    traceparent: Annotated[str | None, Meta(description="the publisher's W3C Trace Context")]
    published_at: Moment
    erased_at: Moment | None
    schema_finding: Annotated[
        str | None, Meta(description="why the payload does not match its schema; null if bound")
    ]
    deliveries: Annotated[list[Delivery] | None, Meta(description="null until fanned out")]
    filtered: Annotated[
        list[FilteredSubscription], Meta(description="who did not get it; 200 at most")
    ]


class LoggedEvent(TypedDict):
    """An event in the log, with what became of it."""

    id: Id
    event_type: str
    content_type: str
    payload_bytes: Count
    idempotency_key: str | None
    tenant: str | None
    refs: Annotated[dict[str, str], Meta(description="the references that it can be found by")]
    published_at: Moment
    erased_at: Moment | None
    routing: Annotated[
        Literal[
            "pending",
            "routed",
            "filtered",
            "not_subscribed",
            "no_endpoint",
            "private_type",
            "turned_off",
        ],
        Meta(description="`routed` if it has deliveries, or else why not"),
    ]
    why: Annotated[str | None, Meta(description="the same in words; null if it is routed")]
    deliveries: Annotated[list[Delivery], Meta(description="the first 100")]
    filtered: Annotated[
        list[FilteredSubscription], Meta(description="whose filters left it out; 100 at most")
    ]


class TrailRow(TypedDict):
    """One row of a delivery's trail: a state change, or a fact that explains one."""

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
    """One interval of a delivery's timeline."""

    kind: Annotated[str, Meta(extra_json_schema={"enum": [*SegmentKind]})]
    start_ms: Annotated[int, Meta(description="since the first row")]
    duration_ms: Count
    worker_id: str | None
    fencing_token: Count | None
    attempt: Count | None
    outcome: Annotated[str | None, Meta(description="the state of the row that ended it")]
    waited_for: Annotated[str, Meta(extra_json_schema={"enum": [*WaitReason]})] | None
    is_open: bool
    seq: Annotated[int | None, Meta(description="the row that started it")]


class FencedWrite(TypedDict):
    """A write that was refused because the worker had lost its lease."""

    worker_id: str
    fencing_token: Count
    would_write: str
    at: Moment
    detail: Detail | None


class Explanation(TypedDict):
    """A human-readable explanation of a delivery's current state."""

    state: str
    next: str
    next_at: Moment | None
    causes: Annotated[list[str], Meta(description="failures and delays, most serious first")]


class Trail(TypedDict):
    """A delivery's trail rows, the intervals between them, and its fenced writes."""

    rows: list[TrailRow]
    segments: list[Segment]
    fenced: list[FencedWrite]


class Timeline(Trail):
    """A delivery's history, with an explanation of its current state."""

    explanation: Explanation


class StoredResponse(TypedDict):
    """The stored part of a receiver's response."""

    status: int
    headers: Headers
    body_base64: str
    is_truncated: bool


class Attempt(TypedDict):
    """One HTTP request of a delivery; headers and URL have their secrets masked."""

    delivery_id: Id
    attempt: Count
    method: Annotated[str, Meta(description="POST, PUT or PATCH")]
    url: str
    ip: str | None
    headers: Annotated[Headers, Meta(description="rebuilt, not recorded; see `headers_note`")]
    headers_note: str
    steps: Annotated[dict[str, float], Meta(description="milliseconds of each step")]
    rows: list[TrailRow]
    response: Annotated[
        StoredResponse | None, Meta(description="the stored response; operators only")
    ]
    response_fault: Annotated[str | None, Meta(description="why the response cannot be decrypted")]


class Payload(TypedDict):
    """A payload, exactly as it was published."""

    event_id: Id
    event_type: str
    content_type: str
    bytes: Count
    sha256: str
    payload_base64: str


class TransformedBody(TypedDict):
    """The result of a transformation, exactly as it is sent."""

    content_type: str
    body_base64: str


class DeadGroup(TypedDict):
    """Dead letters with the same subscription and cause."""

    subscription_id: Id
    subscription: Annotated[str | None, Meta(description="its name")]
    error: Annotated[str | None, Meta(description="the class of the last failure")]
    status: Annotated[int | None, Meta(description="last response status; null if there was none")]
    count: Count
    first_at: Moment
    last_at: Moment
    sample_id: Annotated[Id, Meta(description="the most recent dead letter in the group")]
    said: Annotated[str | None, Meta(description="the sample's error message")]
    obstacle: Annotated[str | None, Meta(description="why the group cannot be replayed")]


class DeadGroups(TypedDict):
    """Dead letters grouped by cause, largest group first. Discarded ones are excluded."""

    data: list[DeadGroup]
    as_of: Annotated[Moment | None, Meta(description="when the counts were taken; null if now")]
    newest: Annotated[int | None, Meta(description="how many were examined; null if all")]
    is_cut: Annotated[bool, Meta(description="whether smaller groups were omitted")]


class SearchResult(TypedDict):
    """A search result."""

    kind: Annotated[str, Meta(extra_json_schema={"enum": [*SEARCH_KINDS]})]
    id: Annotated[str, Meta(description="for a worker, its name")]
    label: str
    tenant: str | None
    at: Moment | None


class SearchResults(TypedDict):
    """Search results. Prefix matches are omitted if there is an exact match."""

    data: list[SearchResult]

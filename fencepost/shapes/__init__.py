"""The JSON objects of the HTTP API, each declared once as a ``TypedDict``.

They type the server and the client. msgspec validates request bodies against them and turns them,
with their docstrings, into the OpenAPI schemas. ``convert`` builds them from our dataclasses.
"""

from __future__ import annotations

from typing import (
    Annotated,
    Any,
    Final,
    Generic,
    Literal,
    NotRequired,
    TypeAlias,
    TypedDict,
    TypeVar,
)

from msgspec import Meta

from fencepost import events
from fencepost.access.accounts import (
    LONGEST_HOST_NAME,
    LONGEST_LINK_SECONDS,
    LONGEST_NAME,
    LONGEST_TOKEN_DAYS,
    ROLES,
    SCOPES,
    SESSION_SECONDS,
    TOKEN_ROLES,
)
from fencepost.catalogue import entries
from fencepost.deliveries import filters, retry
from fencepost.deliveries.filters import OUTCOMES
from fencepost.deliveries.states import Fact, Phase, State
from fencepost.deliveries.timeline import SegmentKind, WaitedFor
from fencepost.health.alerts import AlertKind
from fencepost.health.incidents import Health, Stage, StepKind
from fencepost.health.story import EntryKind
from fencepost.models import FASTEST_REPLAY, MOST_CONTACTS, MOST_FEATURES, ErrorClass
from fencepost.subscriptions import credentials, headers, options, signing, spec, templates
from fencepost.subscriptions.urls import MAX_URL_CHARACTERS
from fencepost.text import LONGEST_REASON

__all__ = [
    "Action",
    "ActionQuery",
    "Alert",
    "Alerts",
    "Answer",
    "Attempt",
    "Backfill",
    "Batch",
    "Because",
    "Body",
    "CatalogueEntry",
    "CatalogueFile",
    "Certificate",
    "ChosenRows",
    "Course",
    "DeadGroup",
    "DeadGroups",
    "DeadQuery",
    "Delivery",
    "DeliveryFilter",
    "DeliveryQuery",
    "DetailedCatalogueEntry",
    "DetailedIncident",
    "DetailedReplay",
    "DetailedTenant",
    "Discard",
    "Draft",
    "Event",
    "EventTypeChange",
    "Explanation",
    "Fault",
    "FencedDelivery",
    "FencedWrite",
    "Figures",
    "FilteredSubscription",
    "Finding",
    "Found",
    "FoundThings",
    "Heard",
    "HeardEvent",
    "IdempotencyKey",
    "ImportQuery",
    "Imported",
    "Incident",
    "IncidentAccount",
    "IncidentEntry",
    "IncidentQuery",
    "Key",
    "Keyless",
    "Keys",
    "LeftOut",
    "Limits",
    "ListenRequest",
    "Listing",
    "NewCertificate",
    "NewEventType",
    "NewOAuth2",
    "NewSubscription",
    "NewTenant",
    "NewTestMail",
    "NewUser",
    "OAuth2",
    "Opaque",
    "Pausing",
    "Payload",
    "Percentiles",
    "PollResult",
    "PortalLink",
    "PortalTerms",
    "PortalUser",
    "PublicKeys",
    "PublishQuery",
    "Published",
    "PublishedBatch",
    "Reason",
    "RefusalCode",
    "RefusedRow",
    "RefusedRowQuery",
    "Replay",
    "ReplayDraft",
    "ReplayPart",
    "ReplayStart",
    "Resuming",
    "RevokedSecrets",
    "RoleChange",
    "Rotation",
    "Row",
    "RowChoice",
    "SearchQuery",
    "Segment",
    "SentMissing",
    "Session",
    "SessionChoice",
    "Source",
    "Sources",
    "Start",
    "Stats",
    "StatsQuery",
    "Step",
    "Subscription",
    "SubscriptionChange",
    "SubscriptionQuery",
    "SubscriptionWithSecret",
    "Tenant",
    "TenantChange",
    "TenantId",
    "TestEvent",
    "TestMail",
    "TimeSeries",
    "Timeline",
    "Token",
    "TokenQuery",
    "TokenRequest",
    "TokenWish",
    "TokenWithText",
    "TraceParent",
    "Trail",
    "Trial",
    "TrialRequest",
    "Trials",
    "User",
    "UserWithLogin",
    "UserWithSessions",
    "WaitingDeliveries",
    "Window",
    "Worker",
    "Workers",
]

Item = TypeVar("Item")

DEFAULT_LIMIT: Final = 50
MAX_LIMIT: Final = 100
MAX_CURSOR: Final = 1024
SEARCH_KINDS: Final = ("delivery", "event", "replay", "subscription", "tenant", "worker")
BULK_STATES: Final = ("DRAFT", "RUNNING", "PAUSED", "CANCELLED", "DONE", "FAILED")
LINE: Final = {"format": "line"}
"""Non-blank text without control characters, as accepted by ``check_line``."""

MOMENT: Final = "RFC 3339, in UTC"

# Common types

Id: TypeAlias = Annotated[
    str,
    Meta(examples=["01936b2c-7a10-7000-8000-5f0c1f2a9b3d"], extra_json_schema={"format": "uuid"}),
]
Moment: TypeAlias = Annotated[
    str,
    Meta(
        description=MOMENT,
        examples=["2026-11-30T16:55:01.250000Z"],
        extra_json_schema={"format": "date-time"},
    ),
]
Count: TypeAlias = Annotated[int, Meta(ge=0)]
StateName: TypeAlias = Annotated[str, Meta(extra_json_schema={"enum": [*State]})]
ReasonText: TypeAlias = Annotated[
    str,
    Meta(
        description="one line for the timeline; a bulk action needs it in its draft or its start",
        max_length=LONGEST_REASON,
        examples=["the endpoint has been fixed"],
        extra_json_schema=LINE,
    ),
]
EventType: TypeAlias = Annotated[
    str,
    Meta(max_length=events.MAX_EVENT_TYPE, pattern=events.EVENT_TYPE, examples=["invoice.paid"]),
]
_TENANT: Final = Meta(
    min_length=1,
    max_length=events.MAX_TENANT,
    examples=["acme"],
    extra_json_schema={"format": "tenant"},
)
"""Non-blank text without control characters, as accepted by ``check_tenant``."""
TenantId: TypeAlias = Annotated[str, _TENANT, Meta(description="your id for a customer; not `*`")]
TenantOrAll: TypeAlias = Annotated[str, _TENANT, Meta(description="a tenant's id, or `*`")]
Reference: TypeAlias = Annotated[
    str,
    Meta(pattern=f"{events.REF_NAME[:-1]}:.{{1,{events.MAX_REF_VALUE}}}$", examples=["order:4711"]),
]
IdempotencyKey: TypeAlias = Annotated[
    str,
    Meta(
        description="makes retries safe for as long as the event is retained",
        pattern=events.KEY,
        examples=["invoice-1-paid"],
    ),
]
TraceParent: TypeAlias = Annotated[
    str,
    Meta(
        description="the W3C Trace Context to propagate; ignored if invalid",
        examples=["00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"],
    ),
]
Opaque: TypeAlias = Annotated[str, Meta(description="arbitrary bytes", min_length=1)]
Batch: TypeAlias = Annotated[
    str,
    Meta(
        description="one JSON object per line: `event_type`, `payload` (or `payload_base64` and"
        " `content_type`), and optionally `idempotency_key`, `tenant`, `subscription` and `refs`",
        examples=['{"event_type": "invoice.paid", "payload": {"invoice": 1}}\n'],
    ),
]
Number: TypeAlias = Annotated[int, Meta(ge=1, le=999_999_999)]
Detail: TypeAlias = dict[str, Any]


NODES_AWAY: Final = "Fencepost-Nodes-Away"
"""The response header that names the nodes of a fleet whose data an answer lacks."""
NOT_IN_FORCE: Final = "Fencepost-Not-In-Force"
"""The response header that names the nodes of a fleet that do not obey an edit yet."""


class FromNode(TypedDict, total=False):
    """Names the database of a fleet that has this."""

    fleet_node: Annotated[str, Meta(description="its node; only in a fleet, and not for tenants")]


class Problem(TypedDict):
    """An RFC 9457 problem document."""

    type: str
    title: str
    status: int
    code: Annotated[str, Meta(description="a stable, machine-readable error code")]
    detail: Annotated[str, Meta(description="a human-readable explanation")]
    request_id: Annotated[str, Meta(description="identifies the request in the server log")]


class Fault(Problem, total=False):
    """A problem document, with the location of the error in the request."""

    field: Annotated[str, Meta(description="the invalid field, parameter or header")]
    line: Annotated[int, Meta(description="line number in an NDJSON body, starting at 1")]
    lines: Annotated[
        list[int], Meta(description="with `partly_published`: the lines that may be missing")
    ]


class Listing(TypedDict, Generic[Item]):
    """One page of a list."""

    data: list[Item]
    next: Annotated[str | None, Meta(description="cursor for `after`; null at the end")]
    prev: Annotated[str | None, Meta(description="cursor for `before`; null at the start")]


# Filters and query strings

Many: TypeAlias = Item | Annotated[list[Item], Meta(min_length=1, max_length=filters.MOST_VALUES)]
"""One value, or a list of alternatives. In a query string, repeat the parameter."""

Text: TypeAlias = Annotated[
    str, Meta(min_length=1, max_length=filters.LONGEST_TEXT, extra_json_schema=LINE)
]
Flag: TypeAlias = Literal["0", "1"]
Attempts: TypeAlias = Annotated[int, Meta(ge=0, le=filters.MOST_ATTEMPTS)]
Cursor: TypeAlias = Annotated[str, Meta(min_length=1, max_length=MAX_CURSOR)]
Glob: TypeAlias = Annotated[
    str, Meta(max_length=events.LONGEST, pattern=events.GLOB, examples=["invoice.*"])
]
Bound: TypeAlias = Annotated[
    str,
    Meta(
        description="an RFC 3339 timestamp, or a relative time such as -15m",
        examples=["-24h"],
        extra_json_schema={"format": "time-or-ago"},
    ),
]

Range = TypedDict("Range", {"from": Bound, "to": Bound}, total=False)
"""``from`` is inclusive, ``to`` is not."""


class Window(TypedDict, total=False):
    """Pagination parameters. Omit both cursors to get the first page."""

    limit: Annotated[int, Meta(ge=1, le=MAX_LIMIT, extra_json_schema={"default": DEFAULT_LIMIT})]
    after: Annotated[Cursor, Meta(description="`next` from an earlier response")]
    before: Annotated[Cursor, Meta(description="`prev` from an earlier response")]


class DeadTraits(TypedDict, total=False):
    """Conditions on dead letters. All must match."""

    id: Annotated[Many[Id], Meta(description="delivery ids")]
    sub: Annotated[Many[Id], Meta(description="subscription ids")]
    tenant: Annotated[Many[TenantId], Meta(description="tenant ids")]
    type: Annotated[Many[Glob], Meta(description="event type patterns")]
    code: Annotated[
        Many[Annotated[str, Meta(pattern=filters.CODE, examples=["5xx"])]],
        Meta(description="last response status: 503, 5xx, 400-499, or none"),
    ]
    err: Annotated[
        Many[Annotated[str, Meta(extra_json_schema={"enum": [*ErrorClass]})]],
        Meta(description="error class of the last failure"),
    ]
    min_attempts: Attempts
    max_attempts: Attempts
    min_ms: Annotated[
        int,
        Meta(ge=0, le=filters.MOST_ATTEMPTS, description="minimum time from received to finished"),
    ]
    q: Annotated[
        Text, Meta(description="delivery or event id prefix, or exact idempotency key or reference")
    ]
    replay: Annotated[Id, Meta(description="last touched by this replay")]
    incident: Annotated[Id, Meta(description="delayed or lost by this incident")]
    worker: Annotated[Text, Meta(description="leased by this worker at any time")]
    fenced: Annotated[Flag, Meta(description="whether the delivery has a fenced write")]


class DeliveryTraits(DeadTraits, total=False):
    """Conditions on deliveries. All must match."""

    state: Many[Annotated[str, Meta(extra_json_schema={"enum": [*map(str.lower, State), *State]})]]
    phase: Annotated[str, Meta(description="current phase", extra_json_schema={"enum": [*Phase]})]
    discarded: Annotated[Flag, Meta(description="whether an operator discarded the delivery")]
    counted: Annotated[
        str,
        Meta(
            description="counted in this figure between `from` and `to`",
            extra_json_schema={"enum": [*filters.FIGURES]},
        ),
    ]


class DeliveryFilter(DeliveryTraits, Range, total=False):
    """Selects deliveries. All conditions must match.

    ``from`` and ``to`` apply to the creation time or, if ``state`` is only ``dlq``, to the time the
    delivery was dead-lettered.
    """


class DeliveryQuery(DeliveryFilter, Window, total=False):
    """Parameters for listing deliveries."""

    sort: Annotated[Literal["newest", "oldest"], Meta(description="sort order")]


class DeadQuery(DeadTraits, Range, total=False):
    """Parameters for grouping dead letters. `from` and `to` apply to when they entered the DLQ."""


class OfTenant(TypedDict, total=False):
    """Restricts a request to one tenant."""

    tenant: TenantId


class SearchQuery(OfTenant):
    """Search parameters."""

    q: Annotated[
        Text, Meta(description="a reference; or an id, idempotency key or name, or its prefix")
    ]


class StatsQuery(Range, total=False):
    """Parameters for statistics. The default window is the last 24 hours."""

    sub: Annotated[Id, Meta(description="subscription id")]
    tenant: TenantId


class EventQuery(Window, Range, total=False):
    """Parameters for listing events. `from` and `to` apply to when they were published."""

    tenant: TenantId
    q: Annotated[Text, Meta(description="a reference, idempotency key or id")]
    type: Annotated[Glob, Meta(description="an event type or pattern")]


class IncidentQuery(Window, Range, total=False):
    """Parameters for listing incidents. `from` and `to` apply to their first failure."""

    tenant: TenantId
    sub: Annotated[Id, Meta(description="subscription id")]
    unsettled: Annotated[
        Flag, Meta(description="`1` lists only those that go on, or have events missing")
    ]


class SubscriptionQuery(Window, total=False):
    """Parameters for listing subscriptions."""

    tenant: TenantOrAll


class PublishQuery(TypedDict, total=False):
    """Parameters for publishing."""

    tenant: TenantId
    subscription: Annotated[Id, Meta(description="send to this subscription only")]
    ref: Annotated[
        Reference | Annotated[list[Reference], Meta(max_length=events.MAX_REFS)],
        Meta(description="references to find the event by, each with its own name"),
    ]


class ActionTraits(TypedDict, total=False):
    """Conditions on audit log entries. All must match."""

    actor: Annotated[Text, Meta(examples=["token ci"])]
    action: Annotated[Text, Meta(description="an action (delivery.replay) or group (delivery)")]
    target: Annotated[Text, Meta(description="id of the affected object")]
    outcome: Annotated[str, Meta(extra_json_schema={"enum": [*OUTCOMES]})]


class ActionQuery(ActionTraits, Range, Window, total=False):
    """Parameters for listing the audit log."""


# Events and deliveries

RowState: TypeAlias = Annotated[str, Meta(extra_json_schema={"enum": [*State, *Fact]})]
Error: TypeAlias = Annotated[str, Meta(extra_json_schema={"enum": [*ErrorClass]})]
Headers: TypeAlias = list[tuple[str, str]]


class Published(TypedDict):
    """A committed event."""

    id: Id
    duplicate: Annotated[bool, Meta(description="the key was used before; `id` is the original")]


class PublishedBatch(TypedDict):
    """The events of a batch, in the order they were sent."""

    events: list[Published]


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


class Row(TypedDict):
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
    waited_for: Annotated[str, Meta(extra_json_schema={"enum": [*WaitedFor]})] | None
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

    rows: list[Row]
    segments: list[Segment]
    fenced: list[FencedWrite]


class Timeline(Trail):
    """A delivery's history, with an explanation of its current state."""

    explanation: Explanation


class Answer(TypedDict):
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
    rows: list[Row]
    response: Annotated[Answer | None, Meta(description="the stored response; operators only")]
    response_fault: Annotated[str | None, Meta(description="why the response cannot be decrypted")]


class Payload(TypedDict):
    """A payload, exactly as it was published."""

    event_id: Id
    event_type: str
    content_type: str
    bytes: Count
    sha256: str
    payload_base64: str


class Body(TypedDict):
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


class Found(TypedDict):
    """A search result."""

    kind: Annotated[str, Meta(extra_json_schema={"enum": [*SEARCH_KINDS]})]
    id: Annotated[str, Meta(description="for a worker, its name")]
    label: str
    tenant: str | None
    at: Moment | None


class FoundThings(TypedDict):
    """Search results. Prefix matches are omitted if there is an exact match."""

    data: list[Found]


# Bulk replays and discards

ReplayRate: TypeAlias = Annotated[
    float, Meta(gt=0, le=FASTEST_REPLAY, description="per subscription; null means no limit")
]
Order: TypeAlias = Literal["oldest_first", "newest_first"]
Filter: TypeAlias = dict[str, list[str]]


class Reason(TypedDict, total=False):
    """The reason for an action."""

    reason: ReasonText | None


class Draft(Reason):
    """The deliveries to act on. Without `state`, the filter selects dead letters."""

    filter: DeliveryFilter


class Start(Reason, total=False):
    """A request to start a draft."""

    confirm: Annotated[
        Annotated[int, Meta(ge=0, le=2**53 - 1)] | None,
        Meta(description="if set, must equal `eligible`"),
    ]


class Pace(TypedDict, total=False):
    """The rate and order of a bulk replay."""

    rate_per_second: ReplayRate | None
    order: Order | None


class ReplayDraft(Draft, Pace):
    """A request to draft a bulk replay."""


class ReplayStart(Start, Pace):
    """A request to start a replay. Omitted fields keep their drafted values."""


class BackfillTerms(Reason, total=False):
    """The end and rate of a backfill."""

    until: Bound
    rate_per_second: ReplayRate | None


class Backfill(BackfillTerms):
    """A request to draft a backfill of the events published in a period."""

    since: Bound


class Bulk(TypedDict):
    """Fields common to replays and discards."""

    id: Id
    state: Annotated[
        str,
        Meta(
            description="`UNKNOWN` while a node of a fleet that has part of it is away",
            extra_json_schema={"enum": [*BULK_STATES, "UNKNOWN"]},
        ),
    ]
    filter: Annotated[
        Filter,
        Meta(description="as for listing deliveries, or with `failed_since` or `missed_since`"),
    ]
    reason: str | None
    matched: Annotated[int, Meta(description="deliveries in the filter when it was drafted")]
    eligible: Annotated[int, Meta(description="matching deliveries that can be acted on")]
    skipped: Annotated[int, Meta(description="eligible deliveries that changed or were refused")]
    remaining: Count
    failure: str | None
    created_by: str
    created_at: Moment
    expires_at: Annotated[Moment, Meta(description="when the draft expires")]
    started_by: str | None
    started_at: Moment | None
    finished_at: Moment | None


class Discard(Bulk):
    """A bulk discard or its draft."""

    discarded: Count


class ReplayPart(TypedDict):
    """A bulk replay's counts for one subscription."""

    subscription_id: Id
    eligible: Count
    requeued: Count


class Replay(Bulk):
    """A bulk replay or its draft."""

    order: Order
    rate_per_second: float | None
    already_delivered: Annotated[int, Meta(description="eligible and delivered when drafted")]
    not_eligible: Annotated[dict[str, int], Meta(description="ineligible deliveries by reason")]
    requeued: Count
    delivered: Count
    failed: Count
    passed_on: Annotated[int, Meta(description="taken over by another replay, or filtered out")]
    in_flight: Count
    first_failures: Annotated[list[Id], Meta(description="deliveries that failed again")]
    paused_reason: str | None


class DetailedReplay(Replay):
    """A bulk replay, with counts for its largest subscriptions."""

    subscriptions: list[ReplayPart]


# Subscriptions

SubscriptionName: TypeAlias = Annotated[
    str, Meta(max_length=options.LONGEST_NAME, extra_json_schema=LINE, examples=["billing"])
]
Url: TypeAlias = Annotated[
    str,
    Meta(
        description="must be https with a public host, unless the operator allows otherwise",
        max_length=MAX_URL_CHARACTERS,
        examples=["https://example.com/webhooks"],
        extra_json_schema={"format": "uri"},
    ),
]
EventTypes: TypeAlias = Annotated[
    list[Glob],
    Meta(
        description="event types to send; `*` matches any characters, including dots",
        min_length=1,
        max_length=options.MOST_EVENT_TYPES,
        extra_json_schema={"default": ["*"]},
    ),
]
Scheme: TypeAlias = Annotated[str, Meta(extra_json_schema={"enum": [*signing.SCHEMES]})]
Algorithm: TypeAlias = Annotated[str, Meta(extra_json_schema={"enum": [*signing.ALGORITHMS]})]
Encoding: TypeAlias = Annotated[str, Meta(extra_json_schema={"enum": [*signing.ENCODINGS]})]
HeaderName: TypeAlias = Annotated[
    str, Meta(max_length=headers.MAX_NAME_CHARACTERS, pattern=headers.NAME)
]
CustomHeaders: TypeAlias = Annotated[
    dict[HeaderName, Annotated[str, Meta(pattern=headers.VALUE)]],
    Meta(max_length=headers.MAX_HEADERS),
]
_UNLESS_PRESET = Meta(description="ignored while there is a `retry_preset`, with its own delays")
Seconds: TypeAlias = Annotated[float, Meta(gt=0, le=options.LONGEST_WAIT)]
Preset: TypeAlias = Annotated[str, Meta(extra_json_schema={"enum": [*retry.PRESETS]})]
Statuses: TypeAlias = Annotated[
    list[Annotated[int, Meta(ge=300, le=599)]], Meta(max_length=options.MOST_STATUSES)
]
Successes: TypeAlias = Annotated[
    list[Annotated[int, Meta(ge=200, le=599)]], Meta(max_length=options.MOST_STATUSES)
]
Phrase: TypeAlias = Annotated[str, Meta(max_length=options.LONGEST_TEXT, extra_json_schema=LINE)]
Credential: TypeAlias = Annotated[
    str, Meta(max_length=credentials.LONGEST_VALUE, extra_json_schema=LINE)
]
ClientAuth: TypeAlias = Annotated[
    str,
    Meta(
        description="where the id and secret go",
        extra_json_schema={"enum": [*credentials.CLIENT_AUTHS]},
    ),
]
TrialOutcome: TypeAlias = Literal[
    "sent", "filtered", "filter_failed", "transform_failed", "not_tried"
]
Pem: TypeAlias = Annotated[str, Meta(max_length=credentials.LONGEST_PEM)]


class NewOAuth2(TypedDict, total=False):
    """OAuth2 client credentials for the endpoint. `token_url` and `client_id` are required."""

    token_url: Url
    client_id: Credential
    client_secret: Annotated[
        Credential | None, Meta(description="required, unless the stored one is to be kept")
    ]
    scope: Credential | None
    audience: Credential | None
    client_auth: ClientAuth | None
    resource: Credential | None
    parameters: Annotated[
        dict[str, Credential] | None, Meta(description="more for the token request; not secret")
    ]


class OAuth2(TypedDict):
    """OAuth2 client credentials. Secrets are masked."""

    token_url: str
    client_id: str
    client_secret: str
    scope: str | None
    audience: str | None
    client_auth: ClientAuth
    resource: NotRequired[str]
    parameters: NotRequired[dict[str, str]]


class Certificate(TypedDict):
    """A stored client certificate."""

    subject: str
    expires_at: Moment


class NewCertificate(TypedDict, total=False):
    """A client certificate to store. Send only `subject` and `expires_at` to keep the old one."""

    certificate: Annotated[Pem, Meta(description="PEM, with any intermediates")]
    key: Annotated[Pem | None, Meta(description="unencrypted PEM; may be in `certificate` instead")]
    subject: str
    expires_at: Moment


class Expressions(TypedDict, total=False):
    """Expressions in CEL over `payload` and `event`. Null or empty text means none."""

    filter: Annotated[
        str | None,
        Meta(description="CEL: send only if it is true", examples=["payload.total > 100"]),
    ]
    transform: Annotated[
        str | None,
        Meta(description="CEL that makes the body; or slack, teams or discord", examples=["slack"]),
    ]
    transform_content_type: (
        Annotated[
            str,
            Meta(
                examples=["application/cloudevents+json"],
                extra_json_schema={"format": "media-type"},
            ),
        ]
        | None
    )


class Limits(TypedDict, total=False):
    """Limits on requests, across all workers. Null means no limit."""

    max_in_flight: Annotated[int, Meta(ge=1, le=options.MOST_IN_FLIGHT)] | None
    rate_limit_per_second: (
        Annotated[float, Meta(ge=options.LOWEST_RATE, le=options.HIGHEST_RATE)] | None
    )


HeaderTemplate: TypeAlias = Annotated[
    str, Meta(max_length=templates.LONGEST, examples=["X-Event: {event.type}"])
]
HttpMethod: TypeAlias = Annotated[str, Meta(extra_json_schema={"enum": [*options.HTTP_METHODS]})]


class Terms(Limits, Expressions, total=False):
    """Optional subscription settings. Null selects the default."""

    tenant: Annotated[
        TenantOrAll | None,
        Meta(description="whose events to send: `*` for all events; cannot be changed once set"),
    ]
    event_types: EventTypes | None
    signature_scheme: Scheme | None
    signature_header: Annotated[
        HeaderName | None,
        Meta(description="its header; fixed for `standard`, `ed25519` and `svix`"),
    ]
    signature_algorithm: Algorithm | None
    signature_encoding: Encoding | None
    signature_prefix: Annotated[str, Meta(pattern=signing.PREFIX)] | None
    signature_content: Annotated[str, Meta(pattern=signing.CONTENT)] | None
    signature_timestamp_header: HeaderName | None
    standard_signature: bool | None
    headers: Annotated[
        CustomHeaders | None,
        Meta(description="added to every request; masked values stay unchanged"),
    ]
    max_attempts: Annotated[int, Meta(ge=1, le=options.MOST_ATTEMPTS)] | None
    backoff_base_seconds: Annotated[Seconds | None, _UNLESS_PRESET]
    backoff_cap_seconds: Annotated[Seconds | None, _UNLESS_PRESET]
    retry_preset: Annotated[
        Preset | None,
        Meta(
            description="null removes a preset; a new, unordered subscription without back-off"
            " settings gets the installation's"
        ),
    ]
    retry_statuses: Annotated[Statuses | None, Meta(description="additional statuses to retry")]
    no_retry_statuses: Annotated[Statuses | None, Meta(description="dead-lettered immediately")]
    ordered: Annotated[bool | None, Meta(description="deliver one at a time, in publishing order")]
    deadline_seconds: Annotated[
        Annotated[float, Meta(ge=options.SHORTEST_DEADLINE, le=options.LONGEST_DEADLINE)] | None,
        Meta(description=f"for one request; bound tokens may set {spec.LONGEST_CUSTOMER_DEADLINE}"),
    ]
    user_agent: Annotated[str, Meta(max_length=options.LONGEST_TEXT, pattern=headers.VALUE)] | None
    success_statuses: Annotated[Successes | None, Meta(description="empty means every 2xx")]
    success_text: Annotated[Phrase | None, Meta(description="a response's body must contain it")]
    failure_text: Annotated[Phrase | None, Meta(description="a body that contains it is a failure")]
    oauth2: NewOAuth2 | None
    client_certificate: NewCertificate | None
    certificate_authority: Annotated[
        Pem | None, Meta(description="PEM; trusted for this endpoint in place of the public ones")
    ]
    header_templates: Annotated[
        list[HeaderTemplate] | None,
        Meta(description="headers whose values have parts; null selects the installation's"),
    ]
    http_method: HttpMethod | None
    off_when_gone: bool | None


class SubscriptionChange(Terms, total=False):
    """The fields to update. Omitted fields are unchanged."""

    name: SubscriptionName
    url: Url


class ExistingSecret(TypedDict, total=False):
    """The secret that a receiver already uses."""

    secret: Annotated[str | None, Meta(description="the signing secret; generated if omitted")]


class NewSubscription(Terms, ExistingSecret):
    """A request to create a subscription."""

    name: SubscriptionName
    url: Url


class Rotation(TypedDict, total=False):
    """A request to rotate a signing secret."""

    overlap_seconds: Annotated[
        float,
        Meta(
            description="how long the old secret stays valid",
            ge=0,
            le=signing.LONGEST_OVERLAP.total_seconds(),
            extra_json_schema={"default": signing.OVERLAP.total_seconds()},
        ),
    ]
    secret: Annotated[str, Meta(description="the new secret; generated if omitted")]


class TestEvent(TypedDict, total=False):
    """A request to send a test event."""

    event_type: Annotated[
        EventType,
        Meta(description="a described type, sent with its example; default: a plain test event"),
    ]


HealthWord: TypeAlias = Annotated[
    Annotated[str, Meta(extra_json_schema={"enum": [*Health]})] | None,
    Meta(description="how deliveries are doing; null if it was removed, or that is not known"),
]


class HealthProblem(TypedDict):
    """A reason why deliveries fail or wait."""

    code: Annotated[str, Meta(description="such as http_5xx, filter_failed or limited")]
    whose: Annotated[str, Meta(description="who can fix it: receiver, sender or nobody")]
    detail: str
    advice: Annotated[str, Meta(description="what to do about it")]
    since: Annotated[Moment | None, Meta(description="null if it is not known")]


HealthProblems: TypeAlias = Annotated[
    list[HealthProblem], Meta(description="the reasons for its health, worst first")
]


class WaitingDeliveries(TypedDict):
    """What a resume would send."""

    count: Annotated[int, Meta(description="how many wait, up to 100,001")]
    oldest_at: Annotated[Moment | None, Meta(description="when the oldest was published")]


Backlogged: TypeAlias = Annotated[
    WaitingDeliveries,
    Meta(description="what a resume would send; only in a pause, and not in lists"),
]


class Pausing(Reason, total=False):
    """A request to pause a subscription."""

    off: Annotated[bool, Meta(description="turn it off, so that no event waits for it")]


class Resuming(TypedDict, total=False):
    """A request to end a pause."""

    waiting: Annotated[
        Literal["send", "discard"], Meta(description="what to do with what waits; default: send")
    ]


class Subscription(TypedDict):
    """An endpoint and the events it receives. Secrets are masked."""

    id: Id
    name: str
    url: Annotated[str, Meta(description="possible tokens are masked, except for admins")]
    tenant: str | None
    event_types: list[str]
    signature_scheme: Scheme
    signature_header: str | None
    signature_algorithm: Algorithm | None
    signature_encoding: Encoding | None
    signature_prefix: str | None
    signature_content: str | None
    signature_timestamp_header: str | None
    standard_signature: bool
    headers: dict[str, str]
    max_attempts: int
    backoff_base_seconds: Annotated[float, _UNLESS_PRESET]
    backoff_cap_seconds: Annotated[float, _UNLESS_PRESET]
    retry_preset: str | None
    retry_statuses: list[int]
    no_retry_statuses: list[int]
    max_in_flight: int | None
    rate_limit_per_second: float | None
    ordered: bool
    filter: str | None
    transform: str | None
    transform_content_type: str | None
    deadline_seconds: float | None
    user_agent: str | None
    success_statuses: list[int]
    success_text: str | None
    failure_text: str | None
    oauth2: OAuth2 | None
    client_certificate: Certificate | None
    certificate_authority: str | None
    header_templates: list[str]
    http_method: HttpMethod
    off_when_gone: bool
    state: Annotated[str, Meta(extra_json_schema={"enum": ["active", "paused", "off"]})]
    waiting: NotRequired[Backlogged]
    health: HealthWord
    problems: HealthProblems
    warnings: NotRequired[
        Annotated[
            list[str],
            Meta(description="event types that the catalogue lacks; only for one subscription"),
        ]
    ]
    paused_reason: str | None
    created_at: Moment
    removed_at: Moment | None


class SubscriptionWithSecret(Subscription):
    """A subscription with its signing secret."""

    secret: Annotated[str, Meta(description="for `ed25519`, the public key")]


class RevokedSecrets(Subscription):
    """A subscription after its old secrets were revoked."""

    revoked: Annotated[int, Meta(description="number of secrets revoked")]


class PublicKey(TypedDict):
    """An Ed25519 public key, as Standard Webhooks writes it."""

    key: Annotated[str, Meta(description="`whpk_` and base64")]
    expires_at: Annotated[Moment | None, Meta(description="null until it is rotated")]


class Jwk(TypedDict):
    """An Ed25519 public key, as in RFC 8037."""

    kty: Literal["OKP"]
    crv: Literal["Ed25519"]
    x: str
    kid: Annotated[str, Meta(description="its thumbprint, as in RFC 7638")]
    use: Literal["sig"]
    alg: Literal["EdDSA"]


class PublicKeys(TypedDict):
    """The keys that verify a subscription's requests, newest first. This is also a JWK set."""

    data: list[PublicKey]
    keys: list[Jwk]


class TrialRequest(Expressions, total=False):
    """Expressions to try, and the events that their subscription would get."""

    event_types: EventTypes | None
    tenant: TenantOrAll | None
    limit: Annotated[int, Meta(ge=1, le=MAX_LIMIT, description="how many events; default 10")]


class Trial(TypedDict):
    """What a subscription would make of an event."""

    event_id: Id
    event_type: str
    published_at: Moment
    outcome: TrialOutcome
    message: Annotated[str | None, Meta(description="the condition that was false, or the error")]
    body: Annotated[Body | None, Meta(description="null without a transformation")]


class Trials(TypedDict):
    """The results for the newest matching events."""

    data: list[Trial]


class ListenRequest(TypedDict, total=False):
    """What to listen to. By default, the events of the token's tenant or those without one."""

    subscription: Annotated[SubscriptionName, Meta(description="its id or name")]
    tenant: TenantOrAll | None
    event_types: Annotated[EventTypes | None, Meta(description="only these")]
    cursor: Annotated[str, Meta(description="from the previous response; omit to start now")]


class HeardEvent(TypedDict):
    """A new event, as the request that a worker would make of it."""

    event_id: Id
    event_type: str
    published_at: Moment
    outcome: TrialOutcome
    message: Annotated[str | None, Meta(description="the condition that was false, or the error")]
    body: Annotated[Body | None, Meta(description="null unless `outcome` is `sent`")]
    headers: Annotated[dict[str, str], Meta(description="without timestamp, signature and secrets")]
    header_parts: NotRequired[
        Annotated[dict[str, str], Meta(description="the event's values for header templates")]
    ]


class PollResult(TypedDict):
    """The next events. If there are none, wait a moment before polling again."""

    data: list[HeardEvent]
    cursor: str
    tenant: str | None
    subscription: Subscription | None
    signature: NotRequired[
        Annotated[
            dict[str, Any],
            Meta(description="without a subscription: the signature's fields that a new one gets"),
        ]
    ]


# The event catalogue

Validation: TypeAlias = Annotated[
    entries.Validation, Meta(description="what happens to a payload that breaks the schema")
]
Feature: TypeAlias = Annotated[str, Meta(pattern=entries.FEATURE, examples=["beta-exports"])]
CatalogueFile: TypeAlias = Annotated[
    Any, Meta(description="OpenAPI with `webhooks`, AsyncAPI 2 or 3, or a list of `event_types`")
]


TypeLabel: TypeAlias = Annotated[
    str,
    Meta(
        max_length=entries.LONGEST_GROUP,
        pattern=headers.VALUE,
        description="what a header template's `{event.label}` says for it; empty for its name",
    ),
]


class EventTypeChange(TypedDict, total=False):
    """The fields to set. Null removes an example or a schema."""

    description: Annotated[str, Meta(max_length=entries.LONGEST_DESCRIPTION)]
    group: Annotated[str, Meta(max_length=entries.LONGEST_GROUP, examples=["Billing"])]
    label: TypeLabel
    example: Annotated[Any, Meta(description="a payload, for documentation and test events")]
    schema: Annotated[Detail | bool | None, Meta(description="a self-contained JSON Schema")]
    validation: Validation
    deprecated: bool
    internal: Annotated[bool, Meta(description="no tenant sees or receives it")]
    feature: Annotated[Feature | None, Meta(description="only tenants with this one do")]


class NewEventType(EventTypeChange):
    """A request to describe an event type."""

    name: EventType


class CatalogueEntry(TypedDict):
    """An event type that is described or was published."""

    name: str
    described: bool
    description: str
    group: str
    label: TypeLabel
    has_schema: bool
    validation: Validation
    deprecated: bool
    internal: bool
    feature: Annotated[str | None, Meta(description="what a tenant needs; null for bound tokens")]
    updated_at: Moment | None
    last_published_at: Annotated[Moment | None, Meta(description="null for bound tokens")]
    mismatches: Annotated[
        int, Meta(description="retained events that broke the schema, up to 1,001; 0 if bound")
    ]


class Finding(TypedDict):
    """An event whose payload does not match its type's schema."""

    event_id: Id
    message: str
    created_at: Moment


class DetailedCatalogueEntry(CatalogueEntry):
    """An event type with its example and schema."""

    example: Any
    schema: Detail | bool | None
    findings: Annotated[list[Finding], Meta(description="the newest ten mismatches")]


class ImportQuery(TypedDict, total=False):
    """Parameters for importing event types."""

    dry_run: Annotated[Literal["0", "1", "false", "true"], Meta(description="save nothing")]
    validation: Annotated[entries.Validation, Meta(description="for each type with a schema")]
    name_from: Annotated[
        str, Meta(min_length=1, description="the payloads' field that has their type's name")
    ]


class Imported(TypedDict):
    """The names of a file's types, by what its import did or would do."""

    added: list[str]
    updated: list[str]
    unchanged: list[str]
    warnings: list[str]
    dry_run: bool


# Tenants

Address: TypeAlias = Annotated[
    str, Meta(examples=["ops@example.com"], extra_json_schema={"format": "email"})
]
HostName: TypeAlias = Annotated[str, Meta(max_length=LONGEST_HOST_NAME, extra_json_schema=LINE)]


class OnNode(TypedDict, total=False):
    """Where a tenant lives in a fleet."""

    node: Annotated[str, Meta(description="only in a fleet; by default the owner")]


class TenantChange(Limits, total=False):
    """The settings to change. Null clears one."""

    contacts: Annotated[
        Annotated[list[Address], Meta(max_length=MOST_CONTACTS)] | None,
        Meta(description="who is told by e-mail when an endpoint fails; replaces the list"),
    ]
    features: Annotated[
        Annotated[list[Feature], Meta(max_length=MOST_FEATURES)] | None,
        Meta(description="open the event types that name one of them; replaces the list"),
    ]


class NewTenant(TenantChange, OnNode):
    """A request to create a tenant."""

    tenant: TenantId


class Tenant(OnNode):
    """A customer of your application. Its subscriptions share the limits."""

    tenant: str
    state: Literal["active", "paused", "removing", "removed"]
    waiting: NotRequired[Backlogged]
    health: HealthWord
    problems: HealthProblems
    max_in_flight: int | None
    rate_limit_per_second: float | None
    contacts: list[str]
    features: list[str]
    paused_reason: str | None
    created_at: Annotated[Moment | None, Meta(description="null if it has only events")]
    removed_at: Moment | None
    erased_at: Moment | None


class DetailedTenant(Tenant):
    """A tenant and how it is doing. For deliveries and events, 10,001 means more than 10,000."""

    endpoints: Count
    backlog: Annotated[int, Meta(description="unfinished deliveries")]
    dead_letters: Count
    failing_since: Annotated[Moment | None, Meta(description="of its longest failing endpoint")]
    last_success_at: Moment | None
    events_to_erase: Annotated[int | None, Meta(description="null unless it was removed")]


class PortalUser(TypedDict, total=False):
    """A person who uses the portal."""

    user: Annotated[HostName, Meta(description="your id for them", examples=["u17"])]


class PortalTerms(PortalUser, total=False):
    """Whom a portal link is for, and its rights and lifetimes."""

    user_name: Annotated[HostName, Meta(description="for the audit log; needs `user`")]
    tenant_name: Annotated[HostName, Meta(description="shown in place of the tenant's id")]
    return_url: Annotated[
        str, Meta(description="where the portal leads back to; on one of its listed origins")
    ]
    read_only: bool
    expires_in: Annotated[
        int, Meta(ge=1, le=LONGEST_LINK_SECONDS, description="seconds to use it; default an hour")
    ]
    session_expires_in: Annotated[
        int, Meta(ge=1, le=SESSION_SECONDS, description="seconds from login; default 12 hours")
    ]


class PortalLink(TypedDict):
    """A link that logs in to a tenant's portal once. It cannot be retrieved later."""

    url: str
    expires_at: Moment


# Users and tokens

Role: TypeAlias = Annotated[
    str, Meta(description="each includes the previous one", extra_json_schema={"enum": [*ROLES]})
]
TokenRole: TypeAlias = Annotated[
    str,
    Meta(
        description="a user's role, or `customer` for the portal's powers, which needs a tenant",
        extra_json_schema={"enum": [*TOKEN_ROLES]},
    ),
]
Scopes: TypeAlias = Annotated[
    list[Annotated[str, Meta(extra_json_schema={"enum": [*SCOPES]})]],
    Meta(
        description="allowed resources, by first path segment, or `portal-links`; null means all",
        min_length=1,
    ),
]
Name: TypeAlias = Annotated[
    str, Meta(max_length=LONGEST_NAME, examples=["Dana"], extra_json_schema=LINE)
]


class RoleChange(TypedDict):
    """The role to assign."""

    role: Role


class NewUser(RoleChange):
    """A request to add a user."""

    name: Name


class User(TypedDict):
    """A dashboard user."""

    id: Id
    name: str
    role: Role
    issuer: Annotated[str | None, Meta(description="the OpenID provider, with single sign-on")]
    disabled_at: Moment | None
    created_at: Moment


class Session(TypedDict):
    """A browser session."""

    id: Id
    address: str | None
    agent: Annotated[str | None, Meta(description="the browser's User-Agent")]
    created_at: Moment
    last_seen_at: Moment


class UserWithSessions(User):
    """A user with their open sessions."""

    sessions: list[Session]


class UserWithLogin(User):
    """A user with a login link, which is shown only once."""

    login_url: Annotated[str, Meta(description="one-time link to set a password; valid for a day")]


class SessionChoice(TypedDict, total=False):
    """The session to end."""

    session_id: Annotated[Id, Meta(description="omit to end all sessions")]


class NewToken(TypedDict):
    """The name and role of a new token."""

    role: TokenRole
    name: Name


class TokenTerms(TypedDict, total=False):
    """The tenant, scopes and lifetime of a new token."""

    tenant: Annotated[TenantId | None, Meta(description="restricts the token to this tenant")]
    scopes: Scopes | None
    days: Annotated[
        Annotated[int, Meta(ge=1, le=LONGEST_TOKEN_DAYS)] | None,
        Meta(description="days until it expires; null means never"),
    ]


class TokenQuery(OfTenant):
    """Parameters for listing tokens."""


class TokenRequest(NewToken, TokenTerms):
    """A request to create an API token."""


class Token(TypedDict):
    """An API token, without its secret text."""

    id: Id
    name: str
    role: TokenRole
    tenant: str | None
    scopes: list[str] | None
    created_at: Moment
    expires_at: Moment | None
    revoked_at: Moment | None
    last_used_at: Annotated[Moment | None, Meta(description="to the minute")]


class RevokedToken(Token):
    """A token that was revoked, with those that it made."""

    children: Annotated[list[Token], Meta(description="still valid; also what these made")]


class TokenWithText(Token):
    """An API token with its secret text, which is shown only once."""

    token: str


# Statistics, workers, keys, the audit log and alerts

Rate: TypeAlias = Annotated[float | None, Meta(description="0 to 1; null if there is no data")]


class Percentiles(TypedDict):
    """Percentiles of a duration, in milliseconds."""

    count: Count
    p50_ms: float
    p95_ms: float
    p99_ms: float
    max_ms: float


Period = TypedDict("Period", {"from": Moment, "to": Moment})


class Figures(TypedDict):
    """Counts and durations for a period."""

    retry_rate: Rate
    first_try_rate: Rate
    tries_per_delivery: float | None
    segments: Annotated[dict[str, Percentiles], Meta(description="durations by segment kind")]
    waits: Annotated[dict[str, Percentiles], Meta(description="waiting times by cause")]
    attempts: Count
    delivered: Count
    failed: Count
    lease_expiries: Count
    dead_lettered: Count
    dead_letter_reasons: dict[str, int]
    replayed: Count
    discarded: Count
    fenced_writes: Count


class Stats(Period, Figures):
    """Statistics for a time window."""

    as_of: Annotated[Moment, Meta(description="includes everything committed by this time")]
    subscription_id: Id | None
    tenant: str | None
    received: Annotated[int, Meta(description="deliveries created")]
    states: Annotated[dict[str, int], Meta(description="current states of those deliveries")]


class Step(Figures):
    """Statistics for one step of a time series."""

    at: Annotated[Moment, Meta(description="start of the step")]
    received: Count


class TimeSeries(Period):
    """Statistics for a time window, as a time series."""

    subscription_id: Id | None
    tenant: str | None
    step_seconds: Annotated[float, Meta(description="step length; the last step is incomplete")]
    data: list[Step]


class Worker(FromNode):
    """A worker's last report and current leases."""

    worker_id: str
    health: Annotated[str, Meta(extra_json_schema={"enum": ["alive", "late", "silent", "stopped"]})]
    node: str | None
    version: str | None
    transport: str | None
    concurrency: int | None
    started_at: Moment | None
    beat_at: Moment | None
    attempts_per_minute: float | None
    p95_ms: float | None
    trouble: Annotated[str | None, Meta(description="the problem blocking the worker, if any")]
    trouble_since: Moment | None
    leases: Count
    oldest_lease_at: Moment | None
    overdue_leases: Count
    fenced_last_hour: Count
    fenced_last_day: Count


class FencedDelivery(FencedWrite):
    """A fenced write with its delivery id."""

    delivery_id: Id


class Workers(TypedDict):
    """Workers seen in the last few days, and the latest fenced writes."""

    data: list[Worker]
    fenced: list[FencedDelivery]


class NodeProblem(TypedDict):
    """Something that is wrong with a node."""

    code: Annotated[
        str, Meta(description="away, slot_lost, stale, move_stalled, no_workers or wal_held")
    ]
    detail: str
    advice: Annotated[str, Meta(description="what to do about it")]


class Node(TypedDict):
    """One database of a fleet. Its figures are null while it is away."""

    name: str
    role: Literal["owner", "copy"]
    address: str
    tenants: Count | None
    workers: Count | None
    copy_age_seconds: Annotated[
        float | None, Meta(description="since its copies were last confirmed; null on the owner")
    ]
    problems: Annotated[list[NodeProblem], Meta(description="worst first; empty if it is healthy")]


class Nodes(TypedDict):
    """The nodes of a fleet, the owner first."""

    data: list[Node]


class Key(TypedDict):
    """An encryption key's id and role."""

    setting: Annotated[str, Meta(description="the setting that configures the key")]
    id: str
    role: Literal["seals", "opens"]


class Keyless(TypedDict):
    """Deliveries waiting for a key. Waiting uses no attempts."""

    why: Annotated[str, Meta(description="what is missing, and what to do about it")]
    count: Annotated[int, Meta(description="estimated above 10,000")]
    since: Moment


class Keys(TypedDict):
    """The server's keys, and the deliveries waiting for a key that no worker has."""

    data: list[Key]
    unavailable: Annotated[dict[str, str], Meta(description="AWS KMS errors by setting")]
    waiting: list[Keyless]


class Action(FromNode):
    """An audit log entry."""

    id: int
    actor: str
    tenant: Annotated[str | None, Meta(description="the tenant that the actor is bound to")]
    action: str
    target: str
    params: dict[str, Any] | None
    affected: int | None
    outcome: Annotated[str, Meta(extra_json_schema={"enum": [*OUTCOMES]})]
    request_id: str | None
    address: Annotated[str | None, Meta(description="the client's address; admins only")]
    at: Moment


class Alert(TypedDict):
    """An alert. Also the payload of alert events."""

    id: Annotated[Id, Meta(description="shared by the opening and closing events")]
    kind: Annotated[str, Meta(extra_json_schema={"enum": [*AlertKind]})]
    state: Literal["open", "closed"]
    summary: Annotated[str, Meta(description="a human-readable description of the problem")]
    subscription_id: Id | None
    tenant: Annotated[str | None, Meta(description="the subscription's")]
    incident_id: Annotated[Id | None, Meta(description="the incident that it is about, if any")]
    node: NotRequired[Annotated[str, Meta(description="the node it is about; only in a fleet")]]
    value: Annotated[
        float, Meta(description="last measurement: seconds, bytes, a count or a fraction")
    ]
    since: Annotated[Moment, Meta(description="when the problem began")]
    opened_at: Moment
    closed_at: Moment | None


class Alerts(TypedDict):
    """Open alerts followed by closed ones, newest first."""

    data: list[Alert]


# Incidents and e-mail


class Incident(TypedDict):
    """An endpoint's trouble, from its first failure until no event is missing."""

    id: Id
    subscription_id: Id
    tenant: Annotated[str | None, Meta(description="the subscription's")]
    stage: Annotated[
        str, Meta(description="how far it has come", extra_json_schema={"enum": [*Stage]})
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
        Meta(description="what it is about", extra_json_schema={"enum": [*EntryKind, *StepKind]}),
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


# Sources

RefusalCode = Annotated[
    Literal[
        "invalid", "too_large", "invalid_json", "schema_mismatch", "key_reused", "not_encrypted",
        "key_missing", "undecryptable", "tenant_removed",
    ],
    Meta(description="why a row was refused"),
]  # fmt: skip


class Source(TypedDict):
    """A database whose outbox table is relayed."""

    name: str
    state: Annotated[
        Literal["relaying", "behind", "failing", "unread", "paused"],
        Meta(description="`unread` if no worker has its lease"),
    ]
    address: Annotated[str, Meta(description="its host, port and database")]
    schema: Annotated[str, Meta(description="the schema of its outbox table")]
    keep_seconds: Annotated[int, Meta(description="how long relayed rows stay in it")]
    backlog: Annotated[
        int | None, Meta(description="the rows that waited at the last read; null before the first")
    ]
    lag_seconds: Annotated[float, Meta(description="the longest that a row may have waited")]
    refused: Annotated[int, Meta(description="the rows that wait for a retry or a discard")]
    problem: Annotated[str | None, Meta(description="why it cannot be relayed")]
    worker_id: Annotated[str | None, Meta(description="the worker that has its lease")]


class Sources(TypedDict):
    """All sources, by name."""

    data: list[Source]


class RefusedRow(TypedDict):
    """A source's row that could not become an event. It has the id that the event would have."""

    id: Id
    event_type: Annotated[str | None, Meta(description="its type; null if that is invalid")]
    tenant: Annotated[str | None, Meta(description="its tenant; null if it has no valid one")]
    code: RefusalCode
    reason: Annotated[str, Meta(description="the same in words")]
    is_retrying: Annotated[bool, Meta(description="whether a retry has been asked for")]
    published_at: Moment
    refused_at: Annotated[Moment, Meta(description="when it was last refused")]


class RefusedRowQuery(Window, total=False):
    """Parameters for listing refused rows."""

    code: RefusalCode


class RowChoice(TypedDict, total=False):
    """Which refused rows. Give exactly one of these."""

    ids: Annotated[list[Id], Meta(description="the rows' ids")]
    code: RefusalCode
    all: Annotated[bool, Meta(description="true for all of the source's refused rows")]


class ChosenRows(TypedDict):
    """How many refused rows were retried or discarded."""

    count: int


# The names that 0.3.0 had for these.
Because = Reason
TokenWish = TokenRequest
Heard = PollResult
Course = TimeSeries
LeftOut = FilteredSubscription

"""The types and limits that the other shapes share, and errors."""

from typing import (
    Annotated,
    Any,
    Final,
    NotRequired,
    TypedDict,
)

from msgspec import Meta

from fencepost import events
from fencepost.deliveries.states import State
from fencepost.text import MAX_AUDIT_REASON_LENGTH

DEFAULT_LIMIT: Final = 50
MAX_LIMIT: Final = 100
MAX_DELIVERY_LIMIT: Final = 1_000  # a delivery costs less to list than the call does
MAX_CURSOR: Final = 1024
SEARCH_KINDS: Final = ("delivery", "event", "replay", "subscription", "tenant", "worker")
BULK_STATES: Final = ("DRAFT", "RUNNING", "PAUSED", "CANCELLED", "DONE", "FAILED")
LINE: Final = {"format": "line"}
"""Non-blank text without control characters, as accepted by ``check_single_line_text``."""

MOMENT: Final = "RFC 3339, in UTC"

type Id = Annotated[
    str,
    Meta(examples=["01936b2c-7a10-7000-8000-5f0c1f2a9b3d"], extra_json_schema={"format": "uuid"}),
]
type Moment = Annotated[
    str,
    Meta(
        description=MOMENT,
        examples=["2026-11-30T16:55:01.250000Z"],
        extra_json_schema={"format": "date-time"},
    ),
]
type Count = Annotated[int, Meta(ge=0)]
type StateName = Annotated[str, Meta(extra_json_schema={"enum": [*State]})]
type ReasonText = Annotated[
    str,
    Meta(
        description="one line for the timeline; a bulk action needs it in its draft or its start",
        max_length=MAX_AUDIT_REASON_LENGTH,
        examples=["the endpoint has been fixed"],
        extra_json_schema=LINE,
    ),
]
type EventType = Annotated[
    str,
    Meta(
        max_length=events.MAX_EVENT_TYPE_LENGTH,
        pattern=events.EVENT_TYPE_PATTERN,
        examples=["invoice.paid"],
    ),
]
_TENANT: Final = Meta(
    min_length=1,
    max_length=events.MAX_TENANT_LENGTH,
    examples=["acme"],
    extra_json_schema={"format": "tenant"},
)
"""Non-blank text without control characters, as accepted by ``check_tenant_id``."""
type TenantId = Annotated[str, _TENANT, Meta(description="your id for a customer; not `*`")]
type TenantOrAll = Annotated[str, _TENANT, Meta(description="a tenant's id, or `*`")]
type Reference = Annotated[
    str,
    Meta(
        pattern=f"{events.REF_NAME_PATTERN[:-1]}:.{{1,{events.MAX_REF_VALUE_LENGTH}}}$",
        examples=["order:4711"],
    ),
]
type IdempotencyKey = Annotated[
    str,
    Meta(
        description="makes retries safe for as long as the event is retained",
        pattern=events.IDEMPOTENCY_KEY_PATTERN,
        examples=["invoice-1-paid"],
    ),
]
type TraceParent = Annotated[
    str,
    Meta(
        description="the W3C Trace Context to propagate; ignored if invalid",
        examples=["00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"],
    ),
]
type TraceState = Annotated[
    str,
    Meta(
        description="the vendors' entries that go with `traceparent`; invalid ones are dropped",
        examples=["vendor=th:8,shop=eu"],
    ),
]
type Opaque = Annotated[str, Meta(description="arbitrary bytes", min_length=1)]
type Batch = Annotated[
    str,
    Meta(
        description="one JSON object per line: `event_type`, `payload` (or `payload_base64` and"
        " `content_type`), and optionally `idempotency_key`, `tenant`, `subscription` and `refs`",
        examples=['{"event_type": "invoice.paid", "payload": {"invoice": 1}}\n'],
    ),
]
type Number = Annotated[int, Meta(ge=1, le=999_999_999)]
type Detail = dict[str, Any]


class Problem(TypedDict):
    """An RFC 9457 problem document, with the location of the error in the request."""

    type: str
    title: str
    status: int
    code: Annotated[str, Meta(description="a stable, machine-readable error code")]
    detail: Annotated[str, Meta(description="a human-readable explanation")]
    request_id: Annotated[str, Meta(description="identifies the request in the server log")]
    field: NotRequired[Annotated[str, Meta(description="the invalid field, parameter or header")]]
    line: NotRequired[
        Annotated[int, Meta(description="line number in an NDJSON body, starting at 1")]
    ]


class Listing[Item](TypedDict):
    """One page of a list."""

    data: list[Item]
    next: Annotated[str | None, Meta(description="cursor for `after`; null at the end")]
    prev: Annotated[str | None, Meta(description="cursor for `before`; null at the start")]

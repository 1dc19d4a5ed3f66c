"""What single values look like, and a part of a list."""

from __future__ import annotations

from typing import Annotated, Any, Final, Generic, TypeAlias, TypedDict, TypeVar

from msgspec import Meta

from fencepost import events
from fencepost.deliveries.states import State
from fencepost.text import LONGEST_REASON

Item = TypeVar("Item")

LINE: Final = {"format": "line"}
"""Text without control characters, and more than white space: what ``check_line`` accepts."""

Id: TypeAlias = Annotated[
    str,
    Meta(
        examples=["01936b2c-7a10-7000-8000-5f0c1f2a9b3d"],
        extra_json_schema={"format": "uuid"},
    ),
]
Moment: TypeAlias = Annotated[
    str,
    Meta(
        description="RFC 3339, in UTC",
        examples=["2026-11-30T16:55:01.250000Z"],
        extra_json_schema={"format": "date-time"},
    ),
]
Count: TypeAlias = Annotated[int, Meta(ge=0)]
StateName: TypeAlias = Annotated[str, Meta(extra_json_schema={"enum": [*State]})]
Reason: TypeAlias = Annotated[
    str,
    Meta(
        description="why, in one line; the timeline shows it",
        max_length=LONGEST_REASON,
        examples=["they mended their endpoint"],
        extra_json_schema=LINE,
    ),
]
EventType: TypeAlias = Annotated[
    str,
    Meta(max_length=events.MAX_EVENT_TYPE, pattern=events.EVENT_TYPE, examples=["invoice.paid"]),
]
IdempotencyKey: TypeAlias = Annotated[
    str,
    Meta(
        description="makes publishing again safe, as long as the event is kept",
        pattern=events.KEY,
        examples=["invoice-1-paid"],
    ),
]
TraceParent: TypeAlias = Annotated[
    str,
    Meta(
        description="the trace to carry on, as W3C Trace Context has it; ignored if not valid",
        examples=["00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"],
    ),
]
Opaque: TypeAlias = Annotated[
    str, Meta(description="any bytes, which nobody looks at", min_length=1)
]
Batch: TypeAlias = Annotated[
    str,
    Meta(
        description="a JSON object a line: `event_type`, `payload` (or `payload_base64` and"
        " `content_type`), and where wanted `idempotency_key`",
        examples=['{"event_type": "invoice.paid", "payload": {"invoice": 1}}\n'],
    ),
]
Number: TypeAlias = Annotated[int, Meta(ge=1, le=999_999_999)]
Detail: TypeAlias = dict[str, Any]


class Problem(TypedDict):
    """What went wrong, as RFC 9457 has it."""

    type: str
    title: str
    status: int
    code: Annotated[str, Meta(description="stable: what a program branches on")]
    detail: Annotated[str, Meta(description="one sentence for a person, which says what to do")]
    request_id: Annotated[str, Meta(description="what the log has it under")]


class Fault(Problem, total=False):
    """A problem, and where in the request it is."""

    field: Annotated[str, Meta(description="the field, parameter or header at fault")]
    line: Annotated[int, Meta(description="of an NDJSON body, from 1")]


class Listing(TypedDict, Generic[Item]):
    """A part of a list."""

    data: list[Item]
    next: Annotated[str | None, Meta(description="cursor for `after`; null at the end")]
    prev: Annotated[str | None, Meta(description="cursor for `before`; null at the start")]

"""What lists can be asked for: parameters of a query string, and the scope of a bulk action."""

from __future__ import annotations

from typing import Annotated, Final, Literal, TypeAlias, TypedDict, TypeVar

from msgspec import Meta

from fencepost import events
from fencepost.deliveries import filters
from fencepost.deliveries.filters import OUTCOMES
from fencepost.deliveries.models import ErrorClass
from fencepost.deliveries.states import Phase, State
from fencepost.shapes.values import LINE, Id

Value = TypeVar("Value")

DEFAULT_LIMIT: Final = 50
MAX_LIMIT: Final = 100
MAX_CURSOR: Final = 1024

Many: TypeAlias = Value | Annotated[list[Value], Meta(min_length=1, max_length=filters.MOST_VALUES)]
"""One value, or several of which any will do; a query string repeats the parameter."""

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
        description="a moment in RFC 3339, or a time ago such as -15m",
        examples=["-24h"],
        extra_json_schema={"anyOf": [{"format": "date-time"}, {"pattern": filters.AGO}]},
    ),
]

Range = TypedDict("Range", {"from": Bound, "to": Bound}, total=False)
"""``from`` is inclusive, ``to`` is not."""


class Window(TypedDict, total=False):
    """Which part of a list is asked for: its start, or what comes after or before a cursor."""

    limit: Annotated[int, Meta(ge=1, le=MAX_LIMIT, extra_json_schema={"default": DEFAULT_LIMIT})]
    after: Annotated[Cursor, Meta(description="`next` of an earlier answer")]
    before: Annotated[Cursor, Meta(description="`prev` of an earlier answer")]


class DeadTraits(TypedDict, total=False):
    """What dead letters have in common; all of it must hold."""

    id: Annotated[Many[Id], Meta(description="these deliveries")]
    sub: Annotated[Many[Id], Meta(description="of these subscriptions")]
    type: Annotated[Many[Glob], Meta(description="whose event type matches")]
    code: Annotated[
        Many[Annotated[str, Meta(pattern=filters.CODE, examples=["5xx"])]],
        Meta(description="last answered with: 503, 5xx, 400-499, or none"),
    ]
    err: Annotated[
        Many[Annotated[str, Meta(extra_json_schema={"enum": [*ErrorClass]})]],
        Meta(description="whose last failure was of this class"),
    ]
    min_attempts: Attempts
    max_attempts: Attempts
    min_ms: Annotated[
        int,
        Meta(
            ge=0,
            le=filters.MOST_ATTEMPTS,
            description="that ended so many milliseconds after they were received, or later",
        ),
    ]
    q: Annotated[
        Text,
        Meta(description="whose id or event id begins so, or whose event has this idempotency key"),
    ]
    replay: Annotated[Id, Meta(description="last touched by this replay")]
    worker: Annotated[Text, Meta(description="that this worker has held")]
    fenced: Annotated[Flag, Meta(description="with a late write that fencing refused, or without")]


class DeliveryTraits(DeadTraits, total=False):
    """What deliveries have in common; all of it must hold."""

    state: Many[Annotated[str, Meta(extra_json_schema={"enum": [each.lower() for each in State]})]]
    phase: Annotated[str, Meta(description="doing this now", extra_json_schema={"enum": [*Phase]})]
    discarded: Annotated[Flag, Meta(description="given up by an operator, or not")]


class DeliveryFilter(DeliveryTraits, Range, total=False):
    """Which deliveries are meant: all that is given must hold.

    ``from`` and ``to`` are about when a delivery was made; of the dead letter queue alone, about
    when it got there.
    """


class DeliveryQuery(DeliveryFilter, Window, total=False):
    """Which deliveries are listed."""

    sort: Annotated[Literal["newest", "oldest"], Meta(description="which come first")]


class DeadQuery(DeadTraits, Range, total=False):
    """Which dead letters are grouped; `from` and `to` are about when they got there."""


class SearchQuery(TypedDict):
    """What is looked for."""

    q: Annotated[
        Text,
        Meta(description="an id, an idempotency key or a name, or how one begins"),
    ]


class StatsQuery(Range, total=False):
    """Whose figures, and of when: the last 24 hours where nothing is said."""

    sub: Annotated[Id, Meta(description="of this subscription")]


class ActionTraits(TypedDict, total=False):
    """What entries of the operator log have in common; all of it must hold."""

    actor: Annotated[Text, Meta(examples=["token ci"])]
    action: Annotated[
        Text, Meta(description="an act, or the subject of many: delivery.replay, delivery")
    ]
    target: Annotated[Text, Meta(description="done to the thing with this id")]
    outcome: Annotated[str, Meta(extra_json_schema={"enum": [*OUTCOMES]})]


class ActionQuery(ActionTraits, Range, Window, total=False):
    """Which entries of the operator log are listed."""

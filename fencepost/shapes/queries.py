"""The shapes of filters and query strings."""

from typing import (
    Annotated,
    Literal,
    TypedDict,
)

from msgspec import Meta

from fencepost import events
from fencepost.deliveries import filters
from fencepost.deliveries.filters import AUDIT_OUTCOMES
from fencepost.deliveries.places import ACCOUNT_PARTS, DELIVERY_PLACES
from fencepost.deliveries.states import Phase, State
from fencepost.models import ErrorClass
from fencepost.shapes.common import (
    DEFAULT_LIMIT,
    LINE,
    MAX_CURSOR,
    MAX_DELIVERY_LIMIT,
    MAX_LIMIT,
    Id,
    Reference,
    TenantId,
    TenantOrAll,
)

type Many[Item] = (
    Item | Annotated[list[Item], Meta(min_length=1, max_length=filters.MAX_VALUES_PER_FILTER)]
)
"""One value, or a list of alternatives. In a query string, repeat the parameter."""

type Text = Annotated[
    str, Meta(min_length=1, max_length=filters.MAX_SEARCH_TEXT_LENGTH, extra_json_schema=LINE)
]
type Flag = Literal["0", "1"]
type Attempts = Annotated[int, Meta(ge=0, le=filters.MAX_INTEGER_FILTER_VALUE)]
type Cursor = Annotated[str, Meta(min_length=1, max_length=MAX_CURSOR)]
type Glob = Annotated[
    str,
    Meta(
        max_length=events.MAX_GLOB_LENGTH, pattern=events.TYPE_GLOB_PATTERN, examples=["invoice.*"]
    ),
]
type Bound = Annotated[
    str,
    Meta(
        description="an RFC 3339 timestamp, or a relative time such as -15m",
        examples=["-24h"],
        extra_json_schema={"format": "time-or-ago"},
    ),
]

_FAILURE_PATTERN = filters.STATUS_RANGE_PATTERN.replace("none", "|".join(ErrorClass))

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
        Many[Annotated[str, Meta(pattern=filters.STATUS_RANGE_PATTERN, examples=["5xx"])]],
        Meta(description="last response status: 503, 5xx, 400-499, or none"),
    ]
    err: Annotated[
        Many[Annotated[str, Meta(extra_json_schema={"enum": [*ErrorClass]})]],
        Meta(description="error class of the last failure"),
    ]
    failed_with: Annotated[
        Many[Annotated[str, Meta(pattern=_FAILURE_PATTERN, examples=["503", "timeout"])]],
        Meta(description="status or error class of any failed attempt, also before a success"),
    ]
    min_attempts: Attempts
    max_attempts: Attempts
    min_ms: Annotated[
        int,
        Meta(
            ge=0,
            le=filters.MAX_INTEGER_FILTER_VALUE,
            description="minimum time from creation to the outcome",
        ),
    ]
    q: Annotated[
        Text, Meta(description="delivery or event id prefix, or exact idempotency key or reference")
    ]
    replay: Annotated[Id, Meta(description="last touched by this replay")]
    incident: Annotated[Id, Meta(description="in this incident's account")]
    account: Annotated[
        str,
        Meta(
            description="its place in its endpoint's account",
            extra_json_schema={"enum": [*DELIVERY_PLACES]},
        ),
    ]
    part: Annotated[
        str,
        Meta(
            description="with `incident`: its `own` deliveries, or one kind from other times",
            extra_json_schema={"enum": [*ACCOUNT_PARTS]},
        ),
    ]
    worker: Annotated[Text, Meta(description="leased by this worker at any time")]
    fenced: Annotated[Flag, Meta(description="whether the delivery has a fenced write")]


class DeliveryTraits(DeadTraits, total=False):
    """Conditions on deliveries. All must match."""

    state: Many[Annotated[str, Meta(extra_json_schema={"enum": [*map(str.lower, State), *State]})]]
    phase: Annotated[str, Meta(description="current phase", extra_json_schema={"enum": [*Phase]})]
    outcome: Annotated[
        Many[Annotated[str, Meta(extra_json_schema={"enum": [*filters.DELIVERY_OUTCOMES]})]],
        Meta(description="how the success rate counts it"),
    ]
    discarded: Annotated[Flag, Meta(description="whether the delivery was discarded")]
    paused: Annotated[Flag, Meta(description="whether its subscription or tenant is paused")]
    counted: Annotated[
        str,
        Meta(
            description="counted in this figure between `from` and `to`",
            extra_json_schema={"enum": [*filters.FILTERABLE_STATISTIC_NAMES]},
        ),
    ]


class DeliveryFilter(DeliveryTraits, Range, total=False):
    """Selects deliveries. All conditions must match.

    ``from`` and ``to`` apply to the creation time or, if ``state`` is only ``dlq``, to the time the
    delivery was dead-lettered.
    """


class DeliveryQuery(DeliveryFilter, Window, total=False):
    """Parameters for listing deliveries."""

    limit: Annotated[
        int, Meta(ge=1, le=MAX_DELIVERY_LIMIT, extra_json_schema={"default": DEFAULT_LIMIT})
    ]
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
    passed_by: Annotated[
        Id, Meta(description="a subscription that it passed by while that was off")
    ]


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
    metadata: Annotated[
        Many[Annotated[str, Meta(pattern="^[^=]+=.", examples=["crm_id=4711"])]],
        Meta(description="only those whose metadata has this `KEY=VALUE`; several must all match"),
    ]


class PublishQuery(TypedDict, total=False):
    """Parameters for publishing."""

    tenant: TenantId
    subscription: Annotated[Id, Meta(description="send to this subscription only")]
    ref: Annotated[
        Reference | Annotated[list[Reference], Meta(max_length=events.MAX_REFS_PER_EVENT)],
        Meta(description="references to find the event by, each with its own name"),
    ]


class ActionTraits(TypedDict, total=False):
    """Conditions on audit log entries. All must match."""

    actor: Annotated[
        Text, Meta(description="an actor, or a part of its name", examples=["token ci"])
    ]
    action: Annotated[Text, Meta(description="an action (delivery.replay) or group (delivery)")]
    target: Annotated[Text, Meta(description="an id, or a tenant's or subscription's name")]
    outcome: Annotated[str, Meta(extra_json_schema={"enum": [*AUDIT_OUTCOMES]})]


class ActionQuery(ActionTraits, Range, Window, total=False):
    """Parameters for listing the audit log."""

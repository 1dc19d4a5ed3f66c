"""The shapes of tenants and their portal links."""

from typing import (
    Annotated,
    Final,
    Literal,
    NotRequired,
    TypedDict,
)

from msgspec import Meta

from fencepost.access.identities import (
    MAX_PORTAL_DISPLAY_NAME_LENGTH,
    MAX_PORTAL_LINK_TTL_SECONDS,
    SESSION_LIFETIME_SECONDS,
)
from fencepost.models import (
    MAX_PORTAL_CONTACTS,
    MAX_TENANT_CONTACTS,
    MAX_TENANT_ENDPOINTS,
    MAX_TENANT_FEATURES,
)
from fencepost.shapes.common import LINE, Count, Moment, TenantId
from fencepost.shapes.event_types import Feature
from fencepost.shapes.subscriptions import Backlogged, HealthProblems, HealthWord, Limits

_LABEL: Final = f"ignored if blank, and cut to {MAX_PORTAL_DISPLAY_NAME_LENGTH} characters"
_MAX_ENDPOINTS: Final = "how many endpoints its plan allows; null means the installation's limit"

type Address = Annotated[
    str, Meta(examples=["ops@example.com"], extra_json_schema={"format": "email"})
]
type HostName = Annotated[
    str, Meta(max_length=MAX_PORTAL_DISPLAY_NAME_LENGTH, extra_json_schema=LINE)
]


class TenantChange(Limits, total=False):
    """The settings to change. Null clears one."""

    name: Annotated[
        HostName | None,
        Meta(description="shown in place of its id; portal links then no longer change it"),
    ]
    max_endpoints: Annotated[
        Annotated[int, Meta(ge=0, le=MAX_TENANT_ENDPOINTS)] | None, Meta(description=_MAX_ENDPOINTS)
    ]
    contacts: Annotated[
        Annotated[list[Address], Meta(max_length=MAX_TENANT_CONTACTS)] | None,
        Meta(description="who is told by e-mail when an endpoint fails; replaces the list"),
    ]
    features: Annotated[
        Annotated[list[Feature], Meta(max_length=MAX_TENANT_FEATURES)] | None,
        Meta(description="open the event types that name one of them; replaces the list"),
    ]
    remove_portal_contacts: Annotated[
        list[Address],
        Meta(max_length=MAX_PORTAL_CONTACTS, description="those that are to get no more e-mail"),
    ]


class NewTenant(TenantChange):
    """A request to create a tenant."""

    tenant: TenantId


class Tenant(TypedDict):
    """A customer of your application. Its subscriptions share the limits."""

    tenant: str
    name: str | None
    state: Literal["active", "paused", "removing", "removed"]
    waiting: NotRequired[Backlogged]
    health: HealthWord
    problems: HealthProblems
    max_in_flight: int | None
    rate_limit_per_second: float | None
    max_endpoints: Annotated[int | None, Meta(description=_MAX_ENDPOINTS)]
    contacts: list[str]
    portal_contacts: Annotated[
        list[str], Meta(description="who asked for e-mail in the portal; only operators see them")
    ]
    features: list[str]
    paused_reason: str | None
    created_at: Annotated[Moment | None, Meta(description="null if it has only events")]
    removed_at: Moment | None
    erased_at: Moment | None
    awaited_sources: NotRequired[
        Annotated[list[str], Meta(description="the sources that its erasure still waits for")]
    ]


class DetailedTenant(Tenant):
    """A tenant and how it is doing. For deliveries and events, 100,001 means over 100,000."""

    endpoints: Count
    backlog: Annotated[int, Meta(description="unfinished deliveries")]
    dead_letters: Count
    failing_since: Annotated[Moment | None, Meta(description="of its longest failing endpoint")]
    last_success_at: Moment | None
    events_to_erase: Annotated[int | None, Meta(description="null unless it was removed")]


class ReportQuery(TypedDict, total=False):
    """Parameters for a monthly report."""

    month: Annotated[
        str,
        Meta(
            pattern=r"^20[0-9]{2}-(0[1-9]|1[0-2])$",
            description="a calendar month in UTC that has begun; default the last whole one",
            examples=["2026-10"],
        ),
    ]


class TenantFigures(TypedDict):
    """The deliveries that were created for a tenant. All figures are null if none is known."""

    tenant: Annotated[str, Meta(description="your id for the customer")]
    name: str | None
    deliveries: Annotated[Count | None, Meta(description="`arrived`, `failed` and `open` together")]
    arrived: Annotated[Count | None, Meta(description="delivered at least once")]
    failed: Annotated[Count | None, Meta(description="dead letters, also discarded ones")]
    open: Annotated[Count | None, Meta(description="still retrying or waiting")]
    success_rate: Annotated[
        float | None, Meta(description="the share of the ended ones that arrived; null if none")
    ]


class TenantReport(TypedDict):
    """Every tenant's deliveries in a calendar month."""

    month: Annotated[str, Meta(description="such as `2026-10`, in UTC")]
    is_whole: Annotated[bool, Meta(description="false if the month begins before the counts do")]
    known_since: Annotated[
        Moment | None, Meta(description="when the counts begin; null if the month is whole")
    ]
    as_of: Annotated[Moment, Meta(description="what happened later is not counted yet")]
    data: Annotated[list[TenantFigures], Meta(description="all tenants but removed ones")]


class PortalUser(TypedDict, total=False):
    """A person who uses the portal."""

    user: Annotated[HostName, Meta(description="your id for them", examples=["u17"])]


class PortalTerms(PortalUser, total=False):
    """Whom a portal link is for, and its rights and lifetimes."""

    user_name: Annotated[str | None, Meta(description=f"for the audit log; needs `user`; {_LABEL}")]
    user_email: Annotated[
        str | None,
        Meta(
            description="their address, for which you vouch, so that they can ask for e-mail;"
            " needs `user`; one that is not valid ends their e-mail"
        ),
    ]
    tenant_name: Annotated[
        str | None,
        Meta(description=f"labels this login, and names the tenant unless `name` is set; {_LABEL}"),
    ]
    return_url: Annotated[
        str, Meta(description="where the portal leads back to; on one of its listed origins")
    ]
    read_only: bool
    expires_in: Annotated[
        int,
        Meta(
            ge=1, le=MAX_PORTAL_LINK_TTL_SECONDS, description="seconds to use it; default an hour"
        ),
    ]
    session_expires_in: Annotated[
        int,
        Meta(ge=1, le=SESSION_LIFETIME_SECONDS, description="seconds from login; default 12 hours"),
    ]


class PortalLink(TypedDict):
    """A link that logs in to a tenant's portal once. It cannot be retrieved later."""

    url: str
    expires_at: Moment

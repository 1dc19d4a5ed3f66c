"""The shapes of users and tokens."""

from typing import (
    Annotated,
    TypedDict,
)

from msgspec import Meta

from fencepost.access.identities import (
    MAX_NAME_LENGTH,
    MAX_TOKEN_LIFETIME_DAYS,
    TOKEN_ROLES,
    TOKEN_SCOPES,
    USER_ROLES,
)
from fencepost.shapes.common import LINE, Id, Moment, TenantId
from fencepost.shapes.queries import OfTenant

type Role = Annotated[
    str,
    Meta(description="each includes the previous one", extra_json_schema={"enum": [*USER_ROLES]}),
]
type TokenRole = Annotated[
    str,
    Meta(
        description="a user's role, or `customer` for the portal's powers, which needs a tenant",
        extra_json_schema={"enum": [*TOKEN_ROLES]},
    ),
]
type Scopes = Annotated[
    list[Annotated[str, Meta(extra_json_schema={"enum": [*TOKEN_SCOPES]})]],
    Meta(
        description="allowed resources, by first path segment, or `portal-links`; null means all",
        min_length=1,
    ),
]
type Name = Annotated[
    str, Meta(max_length=MAX_NAME_LENGTH, examples=["Dana"], extra_json_schema=LINE)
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
        Annotated[int, Meta(ge=1, le=MAX_TOKEN_LIFETIME_DAYS)] | None,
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

"""People who may log in, and tokens for programs."""

from __future__ import annotations

from typing import Annotated, TypeAlias, TypedDict

from msgspec import Meta

from fencepost.accounts import LONGEST_NAME, LONGEST_TOKEN_DAYS, ROLES, SCOPES
from fencepost.shapes.values import LINE, Id, Moment

Role: TypeAlias = Annotated[
    str,
    Meta(
        description="each may do all that those before it may", extra_json_schema={"enum": [*ROLES]}
    ),
]
Scopes: TypeAlias = Annotated[
    list[Annotated[str, Meta(extra_json_schema={"enum": [*SCOPES]})]],
    Meta(
        description="the parts of the API that it is for, by the first word of their paths; null:"
        " all that its role may",
        min_length=1,
    ),
]
Name: TypeAlias = Annotated[
    str, Meta(max_length=LONGEST_NAME, examples=["Dana"], extra_json_schema=LINE)
]


class RoleChange(TypedDict):
    """What somebody may do from now on."""

    role: Role


class NewUser(RoleChange):
    """A person who is to log in."""

    name: Name


class User(TypedDict):
    """A person who may log in, or might once."""

    id: Id
    name: str
    role: Role
    disabled_at: Moment | None
    created_at: Moment


class Session(TypedDict):
    """A browser in which somebody is logged in."""

    id: Id
    address: str | None
    agent: Annotated[str | None, Meta(description="as the browser calls itself")]
    created_at: Moment
    last_seen_at: Moment


class UserWithSessions(User):
    """A user, and where they are logged in."""

    sessions: list[Session]


class UserWithLogin(User):
    """A user, and the way in that no other answer has."""

    login_url: Annotated[
        str, Meta(description="lets them in once, within a day, to choose a password")
    ]


class SessionChoice(TypedDict, total=False):
    """Which session is meant."""

    session_id: Annotated[Id, Meta(description="all of them when not given")]


class NewToken(RoleChange):
    """A program that is to use the API."""

    name: Name


class TokenTerms(TypedDict, total=False):
    """What a token is for, and how long."""

    scopes: Scopes | None
    days: Annotated[
        Annotated[int, Meta(ge=1, le=LONGEST_TOKEN_DAYS)] | None,
        Meta(description="until it expires; null: never"),
    ]


class TokenWish(NewToken, TokenTerms):
    """A program that is to use the API, and for what."""


class Token(TypedDict):
    """What a program uses the API with; its text was shown once."""

    id: Id
    name: str
    role: Role
    scopes: list[str] | None
    created_at: Moment
    expires_at: Moment | None
    revoked_at: Moment | None
    last_used_at: Annotated[Moment | None, Meta(description="to the minute")]


class TokenWithText(Token):
    """A token, and its text, which no other answer has."""

    token: str

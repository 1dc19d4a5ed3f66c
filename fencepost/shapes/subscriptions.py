"""Subscriptions: what can be set, and how they are shown."""

from __future__ import annotations

from typing import Annotated, TypeAlias, TypedDict

from msgspec import Meta

from fencepost.deliveries import retry
from fencepost.shapes.filters import Glob
from fencepost.shapes.values import LINE, Id, Moment
from fencepost.subscriptions import signing
from fencepost.subscriptions import spec as limits
from fencepost.subscriptions.spec import LONGEST_NAME, MAX_HEADERS, MAX_NAME_CHARACTERS, NAME, VALUE
from fencepost.subscriptions.urls import MAX_URL_CHARACTERS

Name: TypeAlias = Annotated[
    str, Meta(max_length=LONGEST_NAME, extra_json_schema=LINE, examples=["billing"])
]
Url: TypeAlias = Annotated[
    str,
    Meta(
        description="https, unless the operator allows http; nothing private in its host",
        max_length=MAX_URL_CHARACTERS,
        examples=["https://example.com/webhooks"],
        extra_json_schema={"format": "uri"},
    ),
]
EventTypes: TypeAlias = Annotated[
    list[Glob],
    Meta(
        description="which events are sent; `*` stands for any run of characters, dots included",
        min_length=1,
        max_length=limits.MOST_EVENT_TYPES,
        extra_json_schema={"default": ["*"]},
    ),
]
Scheme: TypeAlias = Annotated[str, Meta(extra_json_schema={"enum": [*signing.SCHEMES]})]
HeaderName: TypeAlias = Annotated[str, Meta(max_length=MAX_NAME_CHARACTERS, pattern=NAME)]
Headers: TypeAlias = Annotated[
    dict[HeaderName, Annotated[str, Meta(pattern=VALUE)]], Meta(max_length=MAX_HEADERS)
]
Seconds: TypeAlias = Annotated[float, Meta(gt=0, le=limits.LONGEST_WAIT)]
Preset: TypeAlias = Annotated[str, Meta(extra_json_schema={"enum": [*retry.PRESETS]})]
Statuses: TypeAlias = Annotated[
    list[Annotated[int, Meta(ge=300, le=599)]], Meta(max_length=limits.MOST_STATUSES)
]


class Terms(TypedDict, total=False):
    """What can be left to its default; null asks for it."""

    event_types: EventTypes | None
    signature_scheme: Scheme | None
    signature_header: Annotated[
        HeaderName | None, Meta(description="where the signature goes; `standard` has no choice")
    ]
    headers: Annotated[
        Headers | None,
        Meta(description="added to every request; a value that comes back masked stays"),
    ]
    max_attempts: Annotated[int, Meta(ge=1, le=limits.MOST_ATTEMPTS)] | None
    backoff_base_seconds: Seconds | None
    backoff_cap_seconds: Seconds | None
    retry_preset: Annotated[
        Preset | None,
        Meta(
            description="null: none; left out of a new subscription that is not ordered and has no"
            f" back-off of its own: `{retry.DEFAULT_PRESET}`"
        ),
    ]
    retry_statuses: Annotated[Statuses | None, Meta(description="retried besides the usual ones")]
    no_retry_statuses: Annotated[Statuses | None, Meta(description="dead-lettered at once")]
    max_in_flight: Annotated[int, Meta(ge=1, le=limits.MOST_IN_FLIGHT)] | None
    rate_limit_per_second: (
        Annotated[float, Meta(ge=limits.LOWEST_RATE, le=limits.HIGHEST_RATE)] | None
    )
    ordered: Annotated[bool | None, Meta(description="one after another, in order of publishing")]


class SubscriptionChange(Terms, total=False):
    """What is to change: the rest stays."""

    name: Name
    url: Url


class Moving(TypedDict, total=False):
    """What a receiver that is in place already brings along."""

    secret: Annotated[str | None, Meta(description="signs its requests; made where not given")]


class NewSubscription(Terms, Moving):
    """An endpoint, and what it is to receive."""

    name: Name
    url: Url


class Rotation(TypedDict, total=False):
    """How a signing secret is replaced."""

    overlap_seconds: Annotated[
        float,
        Meta(
            description="how long the old one signs too",
            ge=0,
            le=signing.LONGEST_OVERLAP.total_seconds(),
            extra_json_schema={"default": signing.OVERLAP.total_seconds()},
        ),
    ]


class Subscription(TypedDict):
    """An endpoint, and what it receives; what is secret in it is masked."""

    id: Id
    name: str
    url: Annotated[str, Meta(description="whole to admins; what may be a token in it is masked")]
    event_types: list[str]
    signature_scheme: Scheme
    signature_header: str | None
    headers: dict[str, str]
    max_attempts: int
    backoff_base_seconds: float
    backoff_cap_seconds: float
    retry_preset: str | None
    retry_statuses: list[int]
    no_retry_statuses: list[int]
    max_in_flight: int | None
    rate_limit_per_second: float | None
    ordered: bool
    state: Annotated[str, Meta(extra_json_schema={"enum": ["active", "paused"]})]
    paused_reason: str | None
    created_at: Moment
    removed_at: Moment | None


class SubscriptionWithSecret(Subscription):
    """A subscription and its new signing secret, which no other answer has."""

    secret: str


class RevokedSecrets(Subscription):
    """A subscription that signs with one secret alone."""

    revoked: Annotated[int, Meta(description="how many secrets ended")]

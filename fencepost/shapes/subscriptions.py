"""The shapes of subscriptions, their secrets, and trials of their expressions.

An option's bounds, pattern and choices come from its declaration in ``subscriptions.options``.
"""

from collections.abc import Mapping
from typing import Annotated, Literal, NotRequired, TypedDict

from msgspec import Meta

from fencepost.health.incidents import HealthStatus
from fencepost.shapes.bulk import Reason
from fencepost.shapes.common import LINE, MAX_LIMIT, EventType, Id, Moment, TenantOrAll
from fencepost.shapes.deliveries import TransformedBody
from fencepost.shapes.queries import Glob
from fencepost.subscriptions import (
    credentials,
    headers,
    metadata,
    options,
    signing,
    spec,
    templates,
)
from fencepost.subscriptions.urls import MAX_URL_CHARACTERS


def _rules(option: str) -> Meta:
    """Return the constraints on an option's value."""
    return Meta(**options.OPTIONS_BY_NAME[option].kind.constraints)


type SubscriptionName = Annotated[
    str,
    Meta(
        max_length=options.MAX_SUBSCRIPTION_NAME_LENGTH,
        extra_json_schema=LINE,
        examples=["billing"],
    ),
]
type Url = Annotated[
    str,
    Meta(
        description="must be https with a public host, unless the operator allows otherwise",
        max_length=MAX_URL_CHARACTERS,
        examples=["https://example.com/webhooks"],
        extra_json_schema={"format": "uri"},
    ),
]
type EventTypes = Annotated[
    list[Glob],
    _rules("event_types"),
    Meta(
        description="event types to send; `*` matches any characters, including dots",
        extra_json_schema={"default": ["*"]},
    ),
]
type Scheme = Annotated[str, _rules("signature_scheme")]
type Algorithm = Annotated[str, _rules("signature_algorithm")]
type Encoding = Annotated[str, _rules("signature_encoding")]
type HttpMethod = Annotated[str, _rules("http_method")]
type HeaderName = Annotated[
    str, Meta(max_length=headers.MAX_NAME_CHARACTERS, pattern=headers.HEADER_NAME_PATTERN)
]
type CustomHeaders = Annotated[
    dict[HeaderName, Annotated[str, Meta(pattern=headers.HEADER_VALUE_PATTERN)]],
    Meta(max_length=headers.MAX_CUSTOM_HEADERS),
]
type MetadataKey = Annotated[str, Meta(pattern=metadata.METADATA_KEY_PATTERN)]
type MetadataValue = Annotated[str, Meta(max_length=metadata.MAX_METADATA_VALUE_LENGTH)]
_UNLESS_PRESET = Meta(description="ignored under `standard-webhooks`, which has its own delays")
type Seconds = Annotated[float, _rules("backoff_base_seconds")]
type FailureStatus = Annotated[int, Meta(**options.FAILURE_STATUS.constraints)]
type SuccessStatus = Annotated[int, Meta(**options.SUCCESS_STATUS.constraints)]
type Statuses = Annotated[list[FailureStatus], _rules("retry_statuses")]
type Successes = Annotated[list[SuccessStatus], _rules("success_statuses")]
type Phrase = Annotated[str, _rules("success_text")]
type MediaType = Annotated[
    str, Meta(examples=["application/cloudevents+json"]), _rules("transform_content_type")
]
type Credential = Annotated[
    str, Meta(max_length=credentials.MAX_OAUTH2_VALUE_LENGTH, extra_json_schema=LINE)
]
type ClientAuth = Annotated[
    str,
    Meta(
        description="where the id and secret go",
        extra_json_schema={"enum": [*credentials.OAUTH2_CLIENT_AUTH_METHODS]},
    ),
]
type TrialOutcome = Literal["sent", "filtered", "filter_failed", "transform_failed", "not_tried"]
type Pem = Annotated[str, _rules("certificate_authority")]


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
        dict[str, Credential] | None,
        Meta(description="more for the token request; kept secret"),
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
    transform_content_type: MediaType | None


class Limits(TypedDict, total=False):
    """Limits on requests, across all workers. Null means no limit."""

    max_in_flight: Annotated[int, _rules("max_in_flight")] | None
    rate_limit_per_second: Annotated[float, _rules("rate_limit_per_second")] | None


type HeaderTemplate = Annotated[
    str, Meta(max_length=templates.MAX_TEMPLATE_LENGTH, examples=["X-Event: {event.type}"])
]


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
    signature_prefix: Annotated[str, _rules("signature_prefix")] | None
    signature_content: Annotated[str, _rules("signature_content")] | None
    signature_timestamp_header: HeaderName | None
    standard_signature: bool | None
    headers: Annotated[
        CustomHeaders | None,
        Meta(description="added to every request; masked values stay unchanged"),
    ]
    max_attempts: Annotated[
        Annotated[int, _rules("max_attempts")] | None,
        Meta(description="give up after this many attempts, instead of after three days"),
    ]
    backoff_base_seconds: Annotated[Seconds | None, _UNLESS_PRESET]
    backoff_cap_seconds: Annotated[Seconds | None, _UNLESS_PRESET]
    retry_preset: Annotated[
        Annotated[str, _rules("retry_preset")] | None,
        Meta(description="by default the installation's; none if `max_attempts` is set"),
    ]
    retry_statuses: Annotated[Statuses | None, Meta(description="additional statuses to retry")]
    no_retry_statuses: Annotated[Statuses | None, Meta(description="dead-lettered immediately")]
    customer_max_in_flight: Annotated[int, _rules("customer_max_in_flight")] | None
    customer_rate_limit_per_second: (
        Annotated[float, _rules("customer_rate_limit_per_second")] | None
    )
    ordered: Annotated[bool | None, Meta(description="deliver one at a time, in publishing order")]
    deadline_seconds: Annotated[
        Annotated[float, _rules("deadline_seconds")] | None,
        Meta(
            description=f"for one request; bound tokens may set {spec.MAX_CUSTOMER_ATTEMPT_SECONDS}"
        ),
    ]
    user_agent: Annotated[str, _rules("user_agent")] | None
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
    metadata: Annotated[
        Mapping[MetadataKey, MetadataValue | None] | None,
        Meta(
            description=f"your own ids, up to {metadata.MAX_METADATA_KEYS};"
            " other keys stay, and a null value removes its key"
        ),
    ]
    managed: bool | None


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
            le=signing.MAX_ROTATION_OVERLAP.total_seconds(),
            extra_json_schema={"default": signing.DEFAULT_ROTATION_OVERLAP.total_seconds()},
        ),
    ]
    secret: Annotated[str, Meta(description="the secret to use; generated if omitted")]


class TestEvent(TypedDict, total=False):
    """A request to send a test event."""

    event_type: Annotated[
        EventType,
        Meta(description="a described type, sent with its example; default: a plain test event"),
    ]


type HealthWord = Annotated[
    Annotated[str, Meta(extra_json_schema={"enum": [*HealthStatus]})] | None,
    Meta(description="how deliveries are doing; null if it was removed, or that is not known"),
]


class HealthProblem(TypedDict):
    """A reason why deliveries fail or wait."""

    code: Annotated[str, Meta(description="such as http_5xx, filter_failed or limited")]
    whose: Annotated[str, Meta(description="who can fix it: receiver, sender or nobody")]
    detail: str
    advice: Annotated[str, Meta(description="what to do about it")]
    since: Annotated[Moment | None, Meta(description="null if it is not known")]


type HealthProblems = Annotated[
    list[HealthProblem], Meta(description="the reasons for its health, worst first")
]


class WaitingDeliveries(TypedDict):
    """What a resume would send."""

    count: Annotated[int, Meta(description="how many wait, up to 100,001")]
    oldest_at: Annotated[Moment | None, Meta(description="when the oldest was published")]


type Backlogged = Annotated[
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
    customer_max_in_flight: int | None
    customer_rate_limit_per_second: float | None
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
    metadata: Annotated[
        dict[str, str],
        Meta(description="your own ids; empty for a token bound to a tenant"),
    ]
    managed: bool
    state: Annotated[str, Meta(extra_json_schema={"enum": ["active", "paused", "off"]})]
    waiting: NotRequired[Backlogged]
    health: HealthWord
    problems: HealthProblems
    warnings: NotRequired[
        Annotated[
            list[str],
            Meta(description="likely mistakes, such as an unknown event type; not in lists"),
        ]
    ]
    paused_reason: str | None
    stop_cause: NotRequired[
        Annotated[str | None, Meta(description="why it is not active, as a code such as `gone`")]
    ]
    version: Annotated[int, Meta(ge=1, description="rises with every change")]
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
    body: Annotated[TransformedBody | None, Meta(description="null without a transformation")]


class Trials(TypedDict):
    """The results for the newest matching events."""

    data: list[Trial]

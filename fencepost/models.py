"""Core dataclasses: deliveries, subscriptions, leases, bulk actions and users."""

from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, fields
from datetime import datetime, timedelta
from enum import StrEnum
from typing import Any, ClassVar, Final, Literal, LiteralString, NamedTuple
from uuid import UUID

from fencepost.deliveries.states import UNDER_LEASE, WAITING, Phase, State
from fencepost.events import is_test_event
from fencepost.subscriptions.options import SubscriptionOptions

MAX_STORED_RESPONSE_BYTES: Final = 4 * 1024  # bytes of a response body that are stored
MAX_ROWS_COUNTED: Final = 100_000
"""Queries stop counting rows here, to keep pages fast. A higher count means "more than this"."""
MAX_ROWS_SAMPLED: Final = 10_000
"""The limit where each row costs more than counting it, or where a whole count took too long."""

WORKER_HEARTBEAT_TIMEOUT: Final = timedelta(seconds=30)
"""A worker whose last heartbeat is older counts as gone."""

CERTIFICATE_WARNING_PERIOD: Final = timedelta(days=30)
"""How long before a client certificate or an API token expires the warnings begin."""

DEFAULT_RETENTION: Final = timedelta(days=30)
"""How long finished deliveries are kept, unless a setting says otherwise."""

CANNOT_RECORD_OUTCOMES: Final = "it cannot record outcomes"
"""Begins the ``trouble`` of such a worker."""
UNEXPLAINED_PAUSE_REASON: Final = "paused by an operator"
"""A tenant's default reason. Tenants' views give it in place of one that was not meant for them."""

MAX_TENANT_CONTACTS: Final = 10
MAX_PORTAL_CONTACTS: Final = 20
MAX_TENANT_ENDPOINTS: Final = 100_000
MAX_TENANT_FEATURES: Final = 100

MAX_REPLAY_RATE_PER_SECOND: Final = 1_000_000.0
"""The highest replay rate, per subscription and second. No database can requeue this fast."""

RECEIVER_CLOSED_EARLY_REASON: Final = "closed_early"
"""The ``detail.reason`` of a success whose receiver hung up before it had the whole request."""


class ErrorClass(StrEnum):
    """The category of a failure."""

    DNS = "dns"
    CONNECT = "connect"
    TLS = "tls"
    TIMEOUT = "timeout"
    RESET = "reset"
    BAD_RESPONSE = "bad_response"
    REDIRECT = "redirect"
    HTTP_4XX = "http_4xx"
    HTTP_5XX = "http_5xx"
    ADDRESS_FORBIDDEN = "address_forbidden"
    INVALID_URL = "invalid_url"
    PAYLOAD_UNDECRYPTABLE = "payload_undecryptable"
    PAYLOAD_ERASED = "payload_erased"
    INVALID_HEADER = "invalid_header"
    KEY_UNAVAILABLE = "key_unavailable"
    SUBSCRIPTION_REMOVED = "subscription_removed"
    CRASH_LOOP = "crash_loop"
    LEASE_EXPIRED = "lease_expired"
    LOCAL_ERROR = "local_error"
    FILTER_FAILED = "filter_failed"
    TRANSFORM_FAILED = "transform_failed"
    TOKEN_UNAVAILABLE = "token_unavailable"  # noqa: S105
    SCHEMA_MISMATCH = "schema_mismatch"


class FailureSubcategory(StrEnum):
    """A finer category than ``ErrorClass``, which decides how much of a failure a tenant sees.

    A trail row stores the code in ``detail.code``; without a code, its error class applies. Tenants
    see the full message of a failure that has one of these codes, and otherwise only
    ``detail.summary``.
    """

    STATUS = "status"  # the message is the status and its standard phrase
    CERTIFICATE_INVALID = "certificate_invalid"
    CLIENT_CERTIFICATE = "client_certificate"
    NOT_HTTP = "not_http"
    DEADLINE = "deadline"
    TOKEN_REFUSED = "token_refused"  # noqa: S105 - the token server's response had no token
    # The worker aborted the request; tenants see only that the fault was on Fencepost's side.
    ABORTED = "aborted"


class EventRoutingStatus(StrEnum):
    """Whether an event has deliveries, and if not, why."""

    PENDING = "pending"
    ROUTED = "routed"
    FILTERED = "filtered"
    NOT_SUBSCRIBED = "not_subscribed"
    NO_ENDPOINT = "no_endpoint"
    PRIVATE_TYPE = "private_type"
    TURNED_OFF = "turned_off"

    @property
    def why_no_delivery(self) -> str | None:
        """Why the event has no delivery, worded for customers."""
        return {
            EventRoutingStatus.PENDING: "It has not been sent yet",
            EventRoutingStatus.FILTERED: "The filter of each endpoint for this type left it out",
            EventRoutingStatus.NOT_SUBSCRIBED: "No endpoint had chosen this type",
            EventRoutingStatus.NO_ENDPOINT: "There was no endpoint at the time",
            EventRoutingStatus.PRIVATE_TYPE: "This type was not open to the tenant",
            EventRoutingStatus.TURNED_OFF: "The endpoint for this type was turned off",
        }.get(self)


class Lease(NamedTuple):
    """The right to change a delivery's state. Every guarded write checks all three fields."""

    delivery_id: UUID
    worker_id: str
    fencing_token: int


@dataclass(frozen=True, slots=True)
class EndpointThrottling:
    """Why workers send fewer requests at a time to an endpoint, and since when."""

    subscription_id: UUID
    since: datetime
    share: int  # how many concurrent requests each worker may send to the endpoint
    error: str  # the ErrorClass of the latest failure
    status: int | None
    has_retry_after: bool  # whether the latest failed response had Retry-After


@dataclass(slots=True)  # built for every request, and frozen dataclasses are slow to build
class OutgoingRequest:
    """An HTTP request that is ready to send because its ATTEMPTED row is committed."""

    lease: Lease
    url: str  # the transport checks again that this URL's address is allowed
    headers: tuple[tuple[str, str], ...]  # all headers but Host, Content-Length and Connection
    body: bytes = field(repr=False)
    is_to_tenant: bool = False
    deadline: float | None = None  # the request's timeout in seconds; None for the default
    # The client certificate and its private key, as PEM.
    certificate: tuple[str, str] | None = field(default=None, repr=False)
    tenant: str | None = None  # the request uses this tenant's quota of concurrent DNS lookups
    authority: str | None = None  # a CA certificate as PEM, trusted instead of the default CAs
    # HTTP statuses that count as success besides 2xx. If the receiver responds with such a status
    # before it has the whole request, the rest of the request is still sent.
    success_statuses: Collection[int] = ()
    method: str = "POST"


@dataclass(slots=True)
class AttemptResult:
    """The result of a request, which always has a status or an error class.

    All text is safe to store: no NUL, no lone surrogate, bounded length.
    """

    status: int | None  # the HTTP status, 100 to 999, or None if no status line arrived
    error: ErrorClass | None = None  # why the request got no HTTP status
    # The error text. If a response arrived, it says that its body was faulty or that the connection
    # closed early.
    message: str | None = None
    headers: tuple[tuple[str, str], ...] = ()
    body: bytes = field(default=b"", repr=False)  # the response body's first 4 KiB, not decoded
    body_truncated: bool = False
    latency_ms: int = 0  # from the DNS lookup to the last byte read
    detail: Mapping[str, object] = field(default_factory=dict)
    """``ip``, ``dns_ms``, ``connect_ms``, ``tls_ms`` and ``first_byte_ms``, where known."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Subscription(SubscriptionOptions):
    """A subscription, without its secrets. The fields are columns of its table."""

    id: UUID
    endpoint_origin: str
    endpoint_masked: str
    header_names: tuple[str, ...]
    state: Literal["active", "paused", "off"]
    paused_reason: str | None
    created_at: datetime
    removed_at: datetime | None
    # The OAuth2 settings, with secrets masked.
    oauth2: Mapping[str, Any] | None = field(default=None, hash=False)
    certificate_subject: str | None = None
    certificate_expires_at: datetime | None = None
    former_signatures: Mapping[str, Mapping[str, Any]] | None = field(default=None, hash=False)
    """The signature settings last used with each earlier scheme, restored on switching back."""
    off_at: datetime | None = None  # since when it is off
    stop_cause: str | None = None  # a ``ChangeCause``, unless the subscription is active
    version: int = 1  # rises with every change

    @property
    def is_stopped(self) -> bool:
        """Whether the subscription is paused or off, and so can be resumed."""
        return self.state != "active" and not self.removed_at

    @property
    def options(self) -> SubscriptionOptions:
        """The subscription's name, tenant and options."""
        return SubscriptionOptions(
            **{each.name: getattr(self, each.name) for each in fields(SubscriptionOptions)}
        )


@dataclass(frozen=True, slots=True)
class Tenant:
    """A customer of the application. Its subscriptions share its rate and concurrency limits."""

    id: str
    max_in_flight: int | None
    rate_limit_per_second: float | None
    paused_reason: str | None
    created_at: datetime | None  # None if the tenant is known only from its events
    removed_at: datetime | None
    erased_at: datetime | None
    contacts: Sequence[str] = field(default=(), hash=False)  # e-mail addresses that get its notices
    # Names that give the tenant access to the event types whose ``feature`` is one of them.
    features: Sequence[str] = field(default=(), hash=False)
    # The sources that may still have rows of a removed tenant.
    awaited_sources: Sequence[str] = field(default=(), hash=False)
    name: str | None = None
    # The addresses of those who asked for its notices in the portal. Only operators see them.
    portal_contacts: Sequence[str] = field(default=(), hash=False)
    max_endpoints: int | None = None  # None for the installation's setting

    @property
    def pause_explanation(self) -> str | None:
        """The reason for its pause, if somebody gave one that the reader may see."""
        return None if self.paused_reason == UNEXPLAINED_PAUSE_REASON else self.paused_reason

    @property
    def state(self) -> Literal["active", "paused", "removing", "removed"]:
        """The tenant's state. A removed tenant is ``removing`` until all its data is erased."""
        if self.removed_at is not None:
            return "removing" if self.erased_at is None else "removed"
        return "active" if self.paused_reason is None else "paused"


@dataclass(frozen=True, slots=True)
class TenantHealthStats:
    """Health figures for a tenant's endpoints."""

    endpoints: int
    backlog: int  # the number of unfinished deliveries, counted up to MAX_ROWS_COUNTED
    dead_letters: int
    # The start of the longest ongoing run of failures among the tenant's endpoints.
    failing_since: datetime | None
    last_success_at: datetime | None
    # For a removed tenant, the number of events not erased yet, counted up to MAX_ROWS_COUNTED.
    events_to_erase: int | None = None


@dataclass(frozen=True, slots=True)
class Delivery:
    """One event on its way to one subscription."""

    id: UUID
    event_id: UUID
    event_type: str
    subscription_id: UUID
    current_state: State
    seq: int
    attempt_count: int
    max_attempts: int
    budget_start: int
    next_attempt_at: datetime | None
    worker_id: str | None
    fencing_token: int
    lease_expires_at: datetime | None
    last_status: int | None
    last_error: str | None
    dead_reason: str | None
    dead_at: datetime | None
    discarded_at: datetime | None
    replay_id: UUID | None
    created_at: datetime
    updated_at: datetime
    tenant: str | None = None  # the subscription's tenant; None if the subscription is for "*"
    deferred_for: str | None = None  # "endpoint" or "hold"; next_attempt_at is then no promise
    waited_for: str | None = None  # the same, but also from the deferral's end until the claim
    last_request_at: datetime | None = None  # when it stops waiting for its endpoint

    @property
    def is_test(self) -> bool:
        """Whether its event is a test."""
        return is_test_event(self.event_type)

    @property
    def is_failed_test(self) -> bool:
        """Whether it is a test that failed. That sets ``discarded_at``, so it is no dead letter."""
        is_by_operator = (self.dead_reason or "").startswith("discarded")
        return self.is_test and self.discarded_at is not None and not is_by_operator

    @property
    def is_discarded(self) -> bool:
        """Whether an operator, a worker or its filter discarded it."""
        return self.discarded_at is not None and not self.is_failed_test


@dataclass(frozen=True, slots=True)
class TrailRow:
    """One row of the trail: a state change, or a fact that explains one."""

    seq: int
    state: str
    created_at: datetime
    worker_id: str | None
    fencing_token: int | None
    http_status_code: int | None
    latency_ms: int | None
    error_message: str | None
    detail: Mapping[str, object] | None

    @property
    def did_receiver_close_early(self) -> bool:
        """Whether the receiver responded and hung up before it had the whole request."""
        return (self.detail or {}).get("reason") == RECEIVER_CLOSED_EARLY_REASON

    @property
    def is_restored(self) -> bool:
        """Whether it is a success without a request: the state from before a stopped replay."""
        return self.state == State.DELIVERED and self.http_status_code is None

    @property
    def is_brought_forward(self) -> bool:
        """Whether it is a REPLAYED row that nobody asked for: a down endpoint came back."""
        detail = self.detail or {}
        is_by_worker = detail.get("operator") in {"a worker", "an operator"}  # as a tenant sees it
        return is_by_worker and detail.get("reason") == "the endpoint is back"


@dataclass(frozen=True, slots=True)
class FencedWrite:
    """A late write that fencing refused."""

    delivery_id: UUID
    worker_id: str
    fencing_token: int
    would_write: str
    noted_at: datetime
    detail: Mapping[str, object] | None


RELAYED_EVENT_HOST_PREFIX: Final = "outbox of "
"""Prefix of a relayed event's ``node``. The source's name follows."""


def source_name_from_event_host(node: object) -> str | None:
    """Return the source that an event's ``node`` names, if any."""
    is_relayed = isinstance(node, str) and node.startswith(RELAYED_EVENT_HOST_PREFIX)
    return str(node).removeprefix(RELAYED_EVENT_HOST_PREFIX) if is_relayed else None


@dataclass(frozen=True, slots=True)
class Event:
    """What a producer published, without its payload."""

    id: UUID
    event_type: str
    content_type: str
    payload_bytes: int
    idempotency_key: str | None
    node: str
    sealed_by: str | None
    only_subscription_id: UUID | None
    traceparent: str | None
    tracestate: str | None
    erased_at: datetime | None
    created_at: datetime
    is_fanned_out: bool  # True even if no subscription matched
    tenant: str | None = None

    @property
    def is_encrypted(self) -> bool:
        """Whether the payload is encrypted yet. ``sealed_by`` names the fan-out in advance."""
        return self.is_fanned_out or self.sealed_by != "fan-out"


@dataclass(frozen=True, slots=True, kw_only=True)
class BulkAction(ABC):
    """Base class for bulk replays and discards. The fields are the columns of their tables."""

    thing: ClassVar[LiteralString]  # "replay" or "discard"; the table is webhook_<thing>s

    id: UUID
    state: str
    filter: Mapping[str, list[str]]  # the list filter, with absolute times and explicit states
    reason: str | None
    matched: int  # deliveries that matched the list filter when the action was drafted
    eligible: int  # matched deliveries that can be acted on
    skipped: int  # eligible deliveries left alone, mostly because their state had changed
    failure: str | None
    created_by: str
    created_at: datetime
    expires_at: datetime
    started_by: str | None
    started_at: datetime | None
    finished_at: datetime | None
    tenant: str | None = None  # set if a token or session of this tenant drafted the action

    @property
    def is_of_discarded(self) -> bool:
        """Whether it covers deliveries that were discarded."""
        return self.filter.get("discarded") == ["1"]

    @property
    @abstractmethod
    def processed_count(self) -> int:
        """The number of deliveries acted on so far."""

    @property
    def kind_specific_options(self) -> Mapping[str, object]:
        """Options specific to this kind of action."""
        return {}

    @property
    def remaining(self) -> int:
        """The number of eligible deliveries not yet reached, even if the action was cancelled."""
        return self.eligible - self.processed_count - self.skipped


type ReplayWait = Literal["endpoint", "hold", "retry", "retry_after"]
"""A paused subscription or tenant, a hold, the retry of an ordered subscription's next event, or
the time that an endpoint asked for in a 429 response."""


@dataclass(frozen=True, slots=True)
class ReplayProgress:
    """Where a replay's eligible deliveries are. Each is in exactly one of the counts."""

    arrived: int
    failed_again: int  # a dead letter again, or waiting for a retry
    in_flight: int  # requeued, and its attempt has not ended
    not_started: int
    skipped: int  # changed since the draft, taken over by another replay, or filtered out


class _ReplayCounts:
    """What follows from the counters that a replay and each of its parts have."""

    __slots__ = ()

    eligible: int
    requeued: int
    skipped: int
    sending: int
    delivered: int
    failed: int
    passed_on: int

    @property
    def retrying(self) -> int:
        """The number of deliveries that have had their attempt, and wait for a retry."""
        return max(0, self.requeued - self.sending - self.delivered - self.failed - self.passed_on)

    @property
    def progress(self) -> ReplayProgress:
        """The counts that add up to the eligible deliveries."""
        return ReplayProgress(
            arrived=self.delivered,
            failed_again=self.failed + self.retrying,
            in_flight=self.sending,
            not_started=self.eligible - self.requeued - self.skipped,
            skipped=self.skipped + self.passed_on,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Replay(BulkAction, _ReplayCounts):
    """A bulk replay."""

    thing = "replay"
    max_failures: ClassVar[int] = 5  # the maximum length of first_failures

    is_newest_first: bool
    rate_per_second: float | None  # deliveries per second for each subscription; None: no limit
    already_delivered: int  # eligible deliveries that were already delivered when drafted
    # How many matching deliveries cannot be replayed, by reason: removed (the subscription), erased
    # (the event), discarded, held (leased), waiting (not yet attempted) or replayed (already due).
    not_eligible: Mapping[str, int]
    requeued: int
    # The counts ``delivered``, ``failed`` and ``passed_on`` can lag by a second under load.
    delivered: int
    failed: int  # requeued deliveries that are back in the DLQ
    # Requeued deliveries that another replay took over, or that the subscription's filter left out.
    passed_on: int
    first_failures: Sequence[UUID]  # the first few requeued deliveries with a failed attempt
    paused_reason: str | None  # why the replay paused itself; None unless it has
    sending: int = 0  # requeued deliveries whose attempt has not ended
    paused_parts: int = 0  # subscriptions for which it has paused itself
    waits_for: ReplayWait | None = None  # set while it runs, but none of its parts can go on
    seconds_left: float | None = None  # of its slowest moving part, if that is known

    @property
    def is_backfill(self) -> bool:
        """Whether it makes the deliveries of events that a subscription has missed."""
        return "missed_since" in self.filter

    @property
    def is_only_waiting(self) -> bool:
        """Whether it runs, but can send nothing for now. It goes on by itself."""
        return self.state == "RUNNING" and self.waits_for is not None

    @property
    def processed_count(self) -> int:
        """The number of deliveries requeued."""
        return self.requeued

    @property
    def order(self) -> Literal["newest_first", "oldest_first"]:
        """The sending order, by time of DLQ entry or creation."""
        return "newest_first" if self.is_newest_first else "oldest_first"

    @property
    def kind_specific_options(self) -> Mapping[str, object]:
        """The rate and order."""
        return {"rate_per_second": self.rate_per_second, "order": self.order}

    @property
    def in_flight(self) -> int:
        """The number of requeued deliveries that are waiting or being sent."""
        return self.requeued - self.delivered - self.failed - self.passed_on


@dataclass(frozen=True, slots=True)
class SubscriptionReplayProgress(_ReplayCounts):
    """A bulk replay's progress for one subscription."""

    subscription_id: UUID
    name: str | None  # None if the subscription no longer exists
    tenant: str | None
    eligible: int
    requeued: int
    is_done: bool
    skipped: int
    sending: int
    delivered: int
    failed: int
    passed_on: int
    paused_reason: str | None  # why this part paused itself; None unless it has
    waits_for: ReplayWait | None


@dataclass(frozen=True, slots=True)
class ShareOfReplay(_ReplayCounts):
    """A tenant's parts of an operator's replay, added up."""

    id: UUID
    started_at: datetime
    state: str  # of these parts, whatever the others do
    is_only_waiting: bool
    eligible: int
    requeued: int
    skipped: int
    sending: int
    delivered: int
    failed: int
    passed_on: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Discard(BulkAction):
    """A bulk discard."""

    thing = "discard"

    discarded: int

    @property
    def processed_count(self) -> int:
        """The number of deliveries discarded."""
        return self.discarded


@dataclass(frozen=True, slots=True)
class AuditEntry:
    """An audit log entry."""

    id: int
    actor: str
    action: str
    target: str
    params: Mapping[str, object] | None
    affected: int | None
    outcome: str
    request_id: str | None
    address: str | None  # the client's IP address, for HTTP requests
    created_at: datetime
    tenant: str | None = None  # set if a token or session of this tenant acted


@dataclass(frozen=True, slots=True)
class User:
    """A dashboard user."""

    id: UUID
    name: str
    role: str
    disabled_at: datetime | None
    created_at: datetime
    issuer: str | None = None  # the OpenID provider of a user who has no password


@dataclass(frozen=True, slots=True)
class Session:
    """A browser session."""

    id: UUID
    address: str | None
    agent: str | None  # the User-Agent header
    by_link: bool  # the user logged in with a login link instead of a password
    created_at: datetime
    last_seen_at: datetime
    is_current: bool  # whether the current request comes from this session


@dataclass(frozen=True, slots=True)
class ApiToken:
    """An API token, without its secret text."""

    id: UUID
    name: str
    role: str
    scopes: Sequence[str] | None  # None means everything the role allows
    created_at: datetime
    expires_at: datetime | None
    revoked_at: datetime | None
    last_used_at: datetime | None
    tenant: str | None = None  # if set, the token sees only this tenant
    created_by: str | None = None  # None for a token created by version 0.3 or older


@dataclass(frozen=True, slots=True)
class Worker:
    """A worker's last report and current leases. Reported fields are None if it has no report."""

    worker_id: str
    node: str | None
    version: str | None
    transport: str | None
    concurrency: int | None
    state: str | None  # running, draining or stopped
    started_at: datetime | None
    beat_at: datetime | None
    attempts_per_minute: float | None  # averaged over the five minutes before the last heartbeat
    p95_ms: float | None
    trouble: str | None  # what blocks the worker, such as an unavailable KMS key
    trouble_since: datetime | None
    leases: int
    oldest_at: datetime | None  # when the worker's oldest leased delivery last changed state
    overdue: int  # leases that have expired, but whose deliveries are not yet taken back
    fenced_last_hour: int
    fenced_last_day: int
    health: str  # alive, late, silent or stopped

    @property
    def is_running(self) -> bool:
        """Whether it still sends heartbeats."""
        return self.health in {"alive", "late"}

    @property
    def cannot_record_outcomes(self) -> bool:
        """Whether it runs, and its finished requests stay unrecorded."""
        return self.is_running and (self.trouble or "").startswith(CANNOT_RECORD_OUTCOMES)


@dataclass(frozen=True, slots=True)
class MissingEncryptionKeyBacklog:
    """Deliveries that wait for the same missing encryption key."""

    why: str  # a message that names the missing key and how to restore it
    count: int  # the number of waiting deliveries; an estimate if above MAX_ROWS_SAMPLED
    since: datetime  # when a worker first released one of these deliveries

    @property
    def is_estimate(self) -> bool:
        """Whether there are too many to count."""
        return self.count > MAX_ROWS_SAMPLED


def delivery_phase(delivery: Delivery, now: datetime) -> Phase | None:
    """Return a delivery's phase at database time ``now``, or None if it is delivered.

    The ``phase`` filter applies the same rule in SQL.
    """
    state = delivery.current_state
    if state in UNDER_LEASE:
        return Phase.INFLIGHT
    if delivery.deferred_for:
        return Phase.ON_HOLD if delivery.deferred_for == "hold" else Phase.DOWN
    if state in WAITING:
        due = delivery.next_attempt_at
        return Phase.SLEEPING if due is not None and due > now else Phase.WAITING
    return Phase.PARKED if state is State.DLQ else None

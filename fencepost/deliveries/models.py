"""The things Fencepost moves around: frozen, without behaviour."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from enum import StrEnum
from typing import ClassVar, Final, Literal, LiteralString
from uuid import UUID

from fencepost.deliveries.states import HELD, WAITING, Phase, State

COUNT_CAP: Final = 10_000
"""Counting stops here, to keep pages fast. A higher count means "more than this"."""

SILENT_AFTER: Final = timedelta(seconds=30)
"""A worker whose last heartbeat is older counts as gone."""


class ErrorClass(StrEnum):
    """What kind of failure it was."""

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


@dataclass(frozen=True, slots=True)
class Lease:
    """The right to write a delivery's state: every guarded write presents all three."""

    delivery_id: UUID
    worker_id: str
    fencing_token: int


@dataclass(frozen=True, slots=True)
class Outgoing:
    """One HTTP request, ready to leave: its ATTEMPTED row is committed."""

    lease: Lease
    url: str
    """As the subscription has it; the transport's guard judges it again."""
    headers: tuple[tuple[str, str], ...]
    """All of ours and the subscription's; not Host, Content-Length, Connection."""
    body: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class Reply:
    """What one request came to: a status, or the class of failure, never neither.

    All text is safe to store: no NUL, no lone surrogate, bounded length.
    """

    status: int | None
    """100..999 as the status line said it; None when none arrived."""
    error: ErrorClass | None = None
    """Why there is no status."""
    message: str | None = None
    """One line for a person; with a status, what was wrong with its body."""
    headers: tuple[tuple[str, str], ...] = ()
    body: bytes = field(default=b"", repr=False)
    """At most 4 KiB of what was read, raw: never decoded."""
    body_truncated: bool = False
    latency_ms: int = 0
    """From the look-up to the last byte that was waited for."""
    detail: Mapping[str, object] = field(default_factory=dict)
    """JSON: ``ip``; ``dns_ms connect_ms tls_ms first_byte_ms`` as far as known."""


@dataclass(frozen=True, slots=True)
class Subscription:
    """A subscription as people see it: nothing secret in it."""

    id: UUID
    name: str
    endpoint_origin: str
    endpoint_masked: str
    event_types: tuple[str, ...]
    signature_scheme: str
    signature_header: str | None
    header_names: tuple[str, ...]
    max_attempts: int
    backoff_base_seconds: float
    backoff_cap_seconds: float
    retry_preset: str | None
    retry_statuses: tuple[int, ...]
    no_retry_statuses: tuple[int, ...]
    max_in_flight: int | None
    rate_limit_per_second: float | None
    ordered: bool
    state: str
    paused_reason: str | None
    created_at: datetime
    removed_at: datetime | None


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


@dataclass(frozen=True, slots=True)
class TrailRow:
    """One row of the trail: a move, or a fact that explains one."""

    seq: int
    state: str
    created_at: datetime
    worker_id: str | None
    fencing_token: int | None
    http_status_code: int | None
    latency_ms: int | None
    error_message: str | None
    detail: Mapping[str, object] | None


@dataclass(frozen=True, slots=True)
class FencedWrite:
    """A late write that fencing refused."""

    delivery_id: UUID
    worker_id: str
    fencing_token: int
    would_write: str
    noted_at: datetime
    detail: Mapping[str, object] | None


# What people look at, besides deliveries and subscriptions: frozen, without behaviour.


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
    """The trace that it was published in; see ``fencepost.events``."""
    erased_at: datetime | None
    created_at: datetime
    is_fanned_out: bool
    """Its deliveries exist; an event that nobody subscribed to has none."""


FASTEST_REPLAY: Final = 1_000_000.0
"""Deliveries per second to one subscription: more than any database requeues."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BulkAction(ABC):
    """What somebody does to many deliveries at once, from its draft on: one of the kinds below.

    The fields are the columns of the kind's table.
    """

    thing: ClassVar[LiteralString]
    """What one is called; its table is ``webhook_<thing>s``."""

    id: UUID
    state: str
    filter: Mapping[str, list[str]]
    """As the list has it; moments absolute, states written out."""
    reason: str | None
    matched: int
    """Deliveries in the filter when the draft was made."""
    eligible: int
    """Of those, the ones that it can be done to."""
    skipped: int
    """Of the eligible, those that had left their state when their turn came."""
    failure: str | None
    created_by: str
    created_at: datetime
    expires_at: datetime
    started_by: str | None
    started_at: datetime | None
    finished_at: datetime | None

    @property
    @abstractmethod
    def done(self) -> int:
        """Of the eligible, those that it was done to."""

    @property
    def terms(self) -> Mapping[str, object]:
        """How it is done, where there is a choice."""
        return {}

    @property
    def remaining(self) -> int:
        """Those whose turn has not come; of a cancelled one, those whose turn never will."""
        return self.eligible - self.done - self.skipped


@dataclass(frozen=True, slots=True, kw_only=True)
class Replay(BulkAction):
    """Many deliveries are sent again."""

    thing = "replay"

    is_newest_first: bool
    rate_per_second: float | None
    """For each subscription; None: as fast as they can be requeued."""
    already_delivered: int
    """Of the eligible, those that were delivered when the draft was made."""
    not_eligible: Mapping[str, int]
    """The others, by the reason: ``removed erased discarded held waiting replayed``."""
    requeued: int
    delivered: int
    """Of the requeued, those delivered; a second old while many are, like the next two."""
    failed: int
    """Of the requeued, those in the DLQ again."""
    passed_on: int
    """Of the requeued, those that another replay took over before they ended."""
    first_failures: Sequence[UUID]
    """The first few of the requeued whose attempts failed."""
    paused_reason: str | None
    """Why it paused itself; None: it did not, or was resumed."""

    @property
    def done(self) -> int:
        """Those that are requeued."""
        return self.requeued

    @property
    def order(self) -> Literal["newest_first", "oldest_first"]:
        """What is sent first: what entered the DLQ, or was made, last, or first."""
        return "newest_first" if self.is_newest_first else "oldest_first"

    @property
    def terms(self) -> Mapping[str, object]:
        """Pace and order."""
        return {"rate_per_second": self.rate_per_second, "order": self.order}

    @property
    def in_flight(self) -> int:
        """Of the requeued, those that wait, or are being sent."""
        return self.requeued - self.delivered - self.failed - self.passed_on


@dataclass(frozen=True, slots=True)
class ReplayPart:
    """What a bulk replay sends to one subscription."""

    subscription_id: UUID
    name: str | None
    """None: nothing is known of it any more."""
    eligible: int
    requeued: int
    is_done: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Discard(BulkAction):
    """Many deliveries are given up."""

    thing = "discard"

    discarded: int

    @property
    def done(self) -> int:
        """Those that are given up."""
        return self.discarded


@dataclass(frozen=True, slots=True)
class Action:
    """What a person or a token did, or was refused."""

    id: int
    actor: str
    action: str
    target: str
    params: Mapping[str, object] | None
    affected: int | None
    outcome: str
    request_id: str | None
    address: str | None
    """From where, where it was asked for over HTTP."""
    created_at: datetime


@dataclass(frozen=True, slots=True)
class User:
    """A person who may log in."""

    id: UUID
    name: str
    role: str
    disabled_at: datetime | None
    created_at: datetime


@dataclass(frozen=True, slots=True)
class Session:
    """A browser in which a user is logged in."""

    id: UUID
    address: str | None
    agent: str | None
    """As the browser called itself."""
    by_link: bool
    """Opened by a link, without a password."""
    created_at: datetime
    last_seen_at: datetime
    is_current: bool
    """The one that asks."""


@dataclass(frozen=True, slots=True)
class ApiToken:
    """A program's access; its text was shown once."""

    id: UUID
    name: str
    role: str
    scopes: Sequence[str] | None
    """The parts of the API that it is for; None: all that its role may."""
    created_at: datetime
    expires_at: datetime | None
    revoked_at: datetime | None
    last_used_at: datetime | None


@dataclass(frozen=True, slots=True)
class Worker:
    """A worker process as it reported itself, and as its leases tell.

    Attributes:
        node: where it runs; like all of the report None for one that only its leases tell of.
        state: ``running``, ``draining`` or ``stopped``.
        beat_at: its last report.
        attempts_per_minute: over the five minutes before it; None: it does not say.
        p95_ms: of those requests; None: there was none.
        trouble: what keeps it from its work, such as a key that AWS KMS does not give; None:
            nothing that it knows of.
        leases: what it holds now.
        oldest_at: since when the oldest of them is where it is; None: it holds none.
        overdue: of the leases, those that ran out and were not taken back yet.
        fenced_last_hour: its late writes that fencing refused.
    """

    worker_id: str
    node: str | None
    version: str | None
    transport: str | None
    concurrency: int | None
    state: str | None
    started_at: datetime | None
    beat_at: datetime | None
    attempts_per_minute: float | None
    p95_ms: float | None
    trouble: str | None
    trouble_since: datetime | None
    leases: int
    oldest_at: datetime | None
    overdue: int
    fenced_last_hour: int
    fenced_last_day: int


@dataclass(frozen=True, slots=True)
class Keyless:
    """Deliveries that wait for the same reason.

    Attributes:
        why: what is missing, and what to do about it.
        count: 10,001 means that there are more than 10,000.
        since: when the first of them was given back.
    """

    why: str
    count: int
    since: datetime


# What a delivery is doing now, row by row; the filter of the same name asks the database.


def phase_of(delivery: Delivery, now: datetime) -> Phase | None:
    """Say what a delivery is doing; None: nothing, it is delivered.

    Args:
        delivery: as it was read.
        now: the database's clock at that time.
    """
    state = delivery.current_state
    if state in HELD:
        return Phase.INFLIGHT
    if state in WAITING:
        due = delivery.next_attempt_at
        return Phase.SLEEPING if due is not None and due > now else Phase.WAITING
    return Phase.PARKED if state is State.DLQ else None

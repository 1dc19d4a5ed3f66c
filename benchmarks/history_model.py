"""The simulation behind ``history.py``: subscriptions, traffic and each delivery's trail.

All times are in microseconds since 1970.
"""

import random
from bisect import bisect
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import accumulate
from typing import Final
from uuid import UUID

import history_rows as rows
from history_rows import (
    DAY,
    HOUR,
    MINUTE,
    NULL,
    Rollups,
    begin,
    bigint,
    cell_of,
    integer,
    jsonb,
    row,
    smallint,
    text,
    timestamp,
    uuid,
)

from fencepost.deliveries.filters import StatusCodeRange
from fencepost.deliveries.states import Fact, State
from fencepost.deliveries.timeline import SegmentKind, WaitReason
from fencepost.ids import uuid7
from fencepost.models import ErrorClass
from fencepost.stats.figures import (
    COUNTER_ID_BY_DLQ_REASON,
    DURATION_KIND_BY_SEGMENT,
    DURATION_KIND_BY_WAIT_REASON,
    DurationKind,
    cells_of_retry_cause,
)

_FAILING_EVERY, _FIRST_FAILING = 7, 3  # every seventh customer often fails, starting at rank 3
_DOWN, _PAUSED, _REMOVED = 4, 5, 11  # customer ranks
_OLD_CUSTOMERS: Final = 100  # this many of the largest customers predate the history
_RESOURCES: Final = (
    "invoice", "order", "payment", "shipment", "customer", "refund", "document", "booking",
)  # fmt: skip
_VERBS: Final = ("created", "updated", "paid", "cancelled", "sent", "closed", "approved", "failed")
_FIRMS: Final = (
    "acme", "globex", "initech", "umbrella", "hooli", "stark", "wayne", "tyrell", "wonka",
    "soylent",
)  # fmt: skip

Failure = tuple[ErrorClass, int | None, str]
_RETRYABLE: Final[Sequence[Failure]] = (
    (ErrorClass.HTTP_5XX, 503, "503 Service Unavailable"),
    (ErrorClass.HTTP_5XX, 500, "500 Internal Server Error"),
    (ErrorClass.HTTP_5XX, 502, "502 Bad Gateway"),
    (ErrorClass.TIMEOUT, None, "no answer within 15 s"),
    (ErrorClass.HTTP_4XX, 429, "429 Too Many Requests"),
    (ErrorClass.CONNECT, None, "connection refused"),
    (ErrorClass.TLS, None, "certificate has expired"),
    (ErrorClass.DNS, None, "name or service not known"),
    (ErrorClass.RESET, None, "connection reset by peer"),
)
_PERMANENT: Final[Sequence[Failure]] = (
    (ErrorClass.HTTP_4XX, 422, "422 Unprocessable Content"),
    (ErrorClass.HTTP_4XX, 404, "404 Not Found"),
    (ErrorClass.HTTP_4XX, 400, "400 Bad Request"),
    (ErrorClass.HTTP_4XX, 401, "401 Unauthorized"),
    (ErrorClass.REDIRECT, 302, "302 Found to https://example.com/login, not followed"),
)

_FINAL_BURST: Final = MINUTE // 12
_TRAFFIC_BY_HOUR: Final = (
    4,
    3,
    2,
    2,
    2,
    3,
    4,
    6,
    9,
    11,
    12,
    12,
    11,
    12,
    13,
    13,
    12,
    10,
    8,
    7,
    6,
    6,
    5,
    5,
)
_MIN_EXHAUSTED_TO_REPLAY: Final = 0.1
_MAX_REPLAYED_SUBSCRIPTIONS: Final = 12

LEASE: Final = 30_000_000
_IN_FLIGHT: Final = DURATION_KIND_BY_SEGMENT[SegmentKind.IN_FLIGHT]

FENCED_COLUMNS: Final = "delivery_id worker_id fencing_token would_write detail noted_at"
_SECOND: Final = 1_000_000
_DEADLINE: Final = 15 * _SECOND
_HOSTS: Final = 6  # of workers
_WORKER_LIFETIME: Final = 3 * DAY
_SAMPLE_COUNT: Final = 4096


@dataclass(frozen=True, slots=True, kw_only=True)
class Subscription:
    """A simulated subscription and its receiver's behaviour."""

    id: bytes
    number: int  # index in Plan.all
    name: str
    url: str
    types: tuple[str, ...]
    max_attempts: int
    backoff_base: float  # seconds
    backoff_cap: float
    rejected: float  # fraction of deliveries that fail permanently
    exhausted: float  # fraction that runs out of attempts
    retried: float  # fraction that succeeds after one or two failures
    retryable: Failure
    permanent: Failure
    latency: float  # multiplier
    created_at: int
    paused_at: int | None
    removed_at: int | None
    down_since: int | None
    tenant: str | None = None


def make_customers(
    rng: random.Random, *, count: int, start: int, until: int, most_attempts: int
) -> Sequence[Sequence[Subscription]]:
    """Create ``count`` subscriptions, one to three per customer."""
    customers: list[list[Subscription]] = []
    made = 0
    while made < count:
        wanted = min(rng.choices((1, 2, 3), (80, 15, 5))[0], count - made)
        customers.append([])
        for nth in range(wanted):
            sub = _make_subscription(rng, made, len(customers) - 1, nth, span=(start, until))
            made += 1
            if made == count:
                sub = replace(
                    sub, max_attempts=most_attempts, backoff_cap=300.0, rejected=0.0, exhausted=0.3
                )
            customers[-1].append(sub)
    return customers


def _make_subscription(
    rng: random.Random, number: int, rank: int, nth: int, *, span: tuple[int, int]
) -> Subscription:
    start, until = span
    firm = _FIRMS[rank % len(_FIRMS)]
    fails = rank % _FAILING_EVERY == _FIRST_FAILING
    age = 1.0 if rank < _OLD_CUSTOMERS else rng.random()
    created_at = start - HOUR + int((1 - age) * 0.6 * (until - start))
    types = _types_of(rank)
    return Subscription(
        id=uuid7(created_at // 1000, rng.randbytes(10)).bytes,
        number=number,
        name=f"{firm}-{rank}" + (f"-{nth}" if nth else ""),
        url=f"https://hooks.{firm}{rank}.example/in/{nth}",
        types=types if nth == 0 else types[:2],
        max_attempts=rng.choice((5, 5, 5, 3, 8)),
        backoff_base=15.0,
        backoff_cap=3600.0,
        rejected=0.35 if fails else 0.03,
        exhausted=0.2 if fails else 0.01,
        retried=0.4 if fails else 0.04,
        retryable=rng.choice(_RETRYABLE),
        permanent=rng.choice(_PERMANENT),
        latency=rng.choice((0.5, 1.0, 1.0, 1.0, 4.0)),
        created_at=created_at,
        paused_at=until - 2 * DAY if (rank, nth) == (_PAUSED, 0) else None,
        removed_at=until - 30 * DAY if (rank, nth) == (_REMOVED, 0) else None,
        down_since=until - 6 * HOUR if (rank, nth) == (_DOWN, 0) else None,
    )


def _types_of(rank: int) -> tuple[str, ...]:
    resource = _RESOURCES[rank % len(_RESOURCES)]
    first = rank // len(_RESOURCES)
    return tuple(f"{resource}.{_VERBS[(first + n) % len(_VERBS)]}.c{rank}" for n in range(4))


@dataclass(frozen=True, slots=True)
class Replay:
    """A bulk replay of one subscription's dead letters from ``since`` on."""

    id: bytes
    subscription: int
    at: int
    actor: str
    reason: str
    since: int


@dataclass(frozen=True, kw_only=True)
class Plan:
    """The approximate size of a history. The same seed produces the same history."""

    deliveries: int
    until: int
    days: int = 365
    subscriptions: int = 10_000
    most_attempts: int = 1000  # of the last subscription, which gets very long trails
    has_tenants: bool = False  # whether each customer is a tenant
    seed: int = 1
    rng: random.Random = field(init=False, repr=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "rng", random.Random(self.seed))  # noqa: S311 - no secret

    @property
    def start(self) -> int:
        """The start of the history."""
        return self.until - self.days * DAY

    @cached_property
    def all(self) -> Sequence[Subscription]:
        """All subscriptions."""
        return [each for customer in self.customers for each in customer]

    @cached_property
    def customers(self) -> Sequence[Sequence[Subscription]]:
        """The subscriptions by customer, largest first."""
        customers = make_customers(
            self.rng,
            count=self.subscriptions,
            start=self.start,
            until=self.until,
            most_attempts=self.most_attempts,
        )
        if not self.has_tenants:
            return customers
        return [[replace(sub, tenant=each[0].name) for sub in each] for each in customers]

    @cached_property
    def replays(self) -> Sequence[Replay]:
        """Two bulk replays a month, for subscriptions that often fail."""
        failing = [each.number for each in self.all if each.exhausted > _MIN_EXHAUSTED_TO_REPLAY][
            :_MAX_REPLAYED_SUBSCRIPTIONS
        ]
        replays = []
        for n in range(max(1, self.days // 15) if failing else 0):
            at = self.start + int((n + 0.9) * min(15, self.days) * DAY)
            if at < self.until:
                replays.append(Replay(
                    id=uuid7(at // 1000, self.rng.randbytes(10)).bytes,
                    subscription=failing[n % len(failing)],
                    at=at,
                    actor=f"user {self.rng.choice(('dana', 'kim', 'noor'))}",
                    reason=f"gateway fixed, INC-{1000 + 7 * n}",
                    since=at - 14 * DAY,
                ))  # fmt: skip
        return replays

    def days_and_events(self) -> Iterator[tuple[int, list[int]]]:
        """Yield each day's end and the sorted times of its events.

        Traffic doubles over the history, drops at night and on weekends, and ends with a burst.
        """
        per_event = self._deliveries_per_event()
        weights = [
            (1 + day / self.days) * (0.55 if day % 7 in {5, 6} else 1.0) for day in range(self.days)
        ]
        whole = sum(weights)
        for day, weight in enumerate(weights):
            begin = self.start + day * DAY
            count = round(self.deliveries * weight / whole / per_event)
            hours = self.rng.choices(range(24), _TRAFFIC_BY_HOUR, k=count)
            times = [
                begin + (hour * HOUR - begin) % DAY + int(self.rng.random() * HOUR)
                for hour in hours
            ]
            if day == self.days - 1:
                busy = max(50, self.deliveries // 5000)
                times += [self.until - int(self.rng.random() * _FINAL_BURST) for _ in range(busy)]
                times.append(self._recent_failure_at)
            yield begin + DAY, sorted(time for time in times if time <= self.until)

    def customer(self, at: int) -> Sequence[Subscription]:
        """Pick the customer for an event, following Zipf's law."""
        if at == self._recent_failure_at and len(self.customers) > _DOWN:
            return self.customers[_DOWN]
        while True:
            roll = self.rng.random() * self._shares[-1]
            customer = self.customers[bisect(self._shares, roll)]
            if customer[0].created_at <= at:
                return customer

    @property
    def _recent_failure_at(self) -> int:
        """When the customer who is down gets an event, so that a history ends in an incident."""
        return self.until - 5 * MINUTE

    @cached_property
    def _shares(self) -> Sequence[float]:
        return list(accumulate(1 / rank for rank in range(1, len(self.customers) + 1)))

    def _deliveries_per_event(self) -> float:
        # Half of a customer's events go to all of its subscriptions.
        shares = [1 / rank for rank in range(1, len(self.customers) + 1)]
        weighted = (
            share * (1 + (len(customer) - 1) / 2)
            for share, customer in zip(shares, self.customers, strict=True)
        )
        return sum(weighted) / sum(shares)


class EndOfHistoryError(Exception):
    """The next step would fall after the end of the history."""


class Delivery:
    """One delivery. Each method makes a legal transition and records its trail and rollups."""

    __slots__ = (
        "_cause_cell", "_figures", "_head", "_is_replayed", "_until", "at", "attempts",
        "budget_start", "created_at", "dead_at", "dead_reason", "discarded_at", "due",
        "expiries", "first_attempt_at", "last_error", "last_status", "number", "received_at",
        "replay_id", "seq", "state", "token", "trail", "worker",
    )  # fmt: skip

    def __init__(self, id_: bytes, number: int, figures: Rollups, *, until: int) -> None:
        self.number: Final = number
        self._figures: Final = figures
        self._head: Final = rows.TRAIL_HEAD + uuid(id_)
        self._until: Final = until
        self._is_replayed = False
        self._cause_cell = 0  # counts the next retry
        self.trail: Final[list[bytes]] = []
        self.seq = self.attempts = self.budget_start = self.token = self.expiries = 0
        self.at = self.received_at = self.created_at = self.due = 0
        self.state = State.RECEIVED
        self.worker: str | None = None
        self.first_attempt_at: int | None = None
        self.last_status: int | None = None
        self.last_error: ErrorClass | None = None
        self.dead_reason: str | None = None
        self.dead_at: int | None = None
        self.discarded_at: int | None = None
        self.replay_id: bytes | None = None

    def receive(self, at: int, *, node: str, sealed_at: int, worker: str, key_id: str) -> None:
        """Record ingest and encryption."""
        self.received_at, self.created_at, self.due = at, sealed_at, sealed_at
        self._row(State.RECEIVED, at, worker=node, detail=rows.detail("node", node))
        self._row(State.ENCRYPTED, sealed_at, worker=worker, detail=rows.sealed(key_id))
        self._count(sealed_at, rows.RECEIVED, cell_of(DurationKind.INGEST, sealed_at - at))
        self.state = State.ENCRYPTED

    def claim(self, at: int, *, worker: str, waited_for: WaitReason = WaitReason.WORKER) -> None:
        """Record a lease."""
        self._stop_if_past_end(at)
        since, waited = self.at, DURATION_KIND_BY_WAIT_REASON[waited_for]
        if self.due > since:
            self._count(at, cell_of(DurationKind.SLEEPING, self.due - since))
            since = self.due
        self._count(at, cell_of(waited, at - since))
        self.token += 1
        self.worker, self.state = worker, State.LEASED
        self._row(State.LEASED, at, worker=worker, detail=rows.leased(waited_for, LEASE / 1e6))

    def attempt(self, at: int, *, url: str) -> None:
        """Record the start of a request."""
        self._stop_if_past_end(at)
        self._count(at, rows.ATTEMPTS, cell_of(DurationKind.PREPARING, at - self.at))
        self.attempts += 1
        self.state = State.ATTEMPTED
        self.first_attempt_at = self.first_attempt_at or at
        self._row(
            State.ATTEMPTED, at, worker=self.worker, detail=rows.attempted(self.attempts, url)
        )

    def deliver(self, at: int, *, status: int) -> None:
        """Record a successful response."""
        self._stop_if_past_end(at)
        took = at - self.at
        is_first = self.attempts == 1
        self._count_attempt_end(at, rows.DELIVERED, *((rows.FIRST_DELIVERED,) if is_first else ()))
        self._finish(at)
        self.last_status, self.last_error, self.expiries = status, None, 0
        response = rows.response(status, None, took // 1000)
        self._row(State.DELIVERED, at, worker=self.worker, response=response)
        self.state, self.worker = State.DELIVERED, None

    def fail(
        self, at: int, failure: Failure, *, delay: int | None = None, reason: str = ""
    ) -> None:
        """Record a failure, then retry after ``delay`` or dead-letter with ``reason``."""
        self._stop_if_past_end(at)
        error, status, message = failure
        took = at - self.at
        self._count_attempt_end(at, rows.FAILED)
        self.last_status, self.last_error, self.expiries = status, error, 0
        cause = StatusCodeRange(status, status) if status else error
        (self._cause_cell,) = cells_of_retry_cause(cause)
        response = rows.response(status, message, took // 1000)
        self._row(
            Fact.FAILED,
            at,
            worker=self.worker,
            response=response,
            detail=rows.detail("class", error),
        )
        if delay is None:
            self._dead_letter(at, reason, cell=COUNTER_ID_BY_DLQ_REASON[error], worker=self.worker)
        else:
            self._retry(at, delay, worker=self.worker, reason=None)

    def expire(self, at: int, *, reaper: str) -> None:
        """Record a lease that expires during a request."""
        self._stop_if_past_end(at)
        self._count_attempt_end(at, rows.LEASE_EXPIRIES)
        self.expiries += 1
        self.last_error = ErrorClass.LEASE_EXPIRED
        (self._cause_cell,) = cells_of_retry_cause(ErrorClass.LEASE_EXPIRED)
        detail = jsonb({"from_state": self.state, "expiries": self.expiries})
        self._row(Fact.LEASE_EXPIRED, at, worker=self.worker, detail=detail)
        self._retry(at, 0, worker=reaper, reason="lease_expired")

    def release(self, at: int, *, reason: str, delay: int) -> None:
        """Record a lease released without a request."""
        self._stop_if_past_end(at)
        self._count(at, cell_of(DurationKind.PREPARING, at - self.at))
        self._row(Fact.RELEASED, at, worker=self.worker, detail=rows.detail("reason", reason))
        self._retry(at, delay, worker=self.worker, reason=reason)

    def replay(self, at: int, replay: Replay) -> None:
        """Record a replay, which resets the attempts."""
        self._stop_if_past_end(at)
        self._count(at, rows.REPLAYED, cell_of(DurationKind.PARKED, at - self.at))
        replay_id = str(UUID(bytes=replay.id))
        detail = jsonb({"operator": replay.actor, "reason": replay.reason, "replay_id": replay_id})
        self._row(Fact.REPLAYED, at, detail=detail)
        self.budget_start, self.expiries, self.first_attempt_at = self.attempts, 0, None
        self.dead_at = self.dead_reason = None
        self.replay_id, self._is_replayed = replay.id, True
        self._retry(at, 0, worker=None, reason="replay")

    def discard(self, at: int, *, actor: str, reason: str) -> None:
        """Record a discard."""
        self._stop_if_past_end(at)
        self._count(at, rows.DISCARDED, cell_of(DurationKind.PARKED, at - self.at))
        self._row(Fact.DISCARDED, at, detail=jsonb({"operator": actor, "reason": reason}))
        dead_at = self.dead_at
        self._dead_letter(at, f"discarded: {reason}", cell=None, worker=None)
        self.dead_at, self.discarded_at = dead_at, at

    def as_row(self, event: bytes, subscription: bytes, sub: Subscription) -> bytes:
        """Encode the delivery's row. ``event`` holds the encoded id, type and position."""
        is_leased = self.worker is not None
        is_waiting = self.state in {State.ENCRYPTED, State.RETRIED}
        due = self.due if is_waiting or is_leased else None
        return b"".join((
            begin(26), self.field, event[:20], subscription, event[20:], rows.STATES[self.state],
            rows.NUMBERS[self.seq], rows.NUMBERS[self.attempts], rows.NUMBERS[sub.max_attempts],
            rows.NUMBERS[self.budget_start], timestamp(self.first_attempt_at), timestamp(due),
            smallint(1 if self._is_replayed else 0), text(self.worker),
            timestamp(self.at + LEASE if is_leased else None), rows.TOKENS[self.token],
            rows.NUMBERS[self.expiries], integer(self.last_status), text(self.last_error),
            text(self.dead_reason), timestamp(self.dead_at), timestamp(self.discarded_at),
            uuid(self.replay_id), timestamp(self.created_at), timestamp(self.at), text(sub.tenant),
        ))  # fmt: skip

    @property
    def field(self) -> bytes:
        """The encoded id."""
        return self._head[len(begin(0)) :]

    @property
    def used(self) -> int:
        """Attempts since the last replay."""
        return self.attempts - self.budget_start

    def _stop_if_past_end(self, at: int) -> None:
        if at > self._until:
            raise EndOfHistoryError

    def _count(self, at: int, *cells: int) -> None:
        self._figures.count(self.number, at, *cells)

    def _count_attempt_end(self, at: int, *cells: int) -> None:
        """Count a finished attempt."""
        retries = (rows.RETRIES, self._cause_cell) if self.attempts > 1 else ()
        ended = () if self._is_replayed and self.used == 1 else (rows.ENDED, *retries)
        self._count(at, *ended, *cells, cell_of(_IN_FLIGHT, at - self.at))

    def _finish(self, at: int) -> None:
        """Count the end-to-end time, unless the delivery was replayed."""
        if not self._is_replayed:
            self._count(at, cell_of(DurationKind.TOTAL, at - self.received_at))

    def _dead_letter(self, at: int, reason: str, *, cell: int | None, worker: str | None) -> None:
        if cell is not None:
            self._count(at, rows.DEAD, cell)
            self._finish(at)
        self._row(State.DLQ, at, worker=worker, detail=rows.detail("reason", reason))
        self.state, self.worker = State.DLQ, None
        self.dead_at, self.dead_reason = at, reason

    def _retry(self, at: int, delay: int, *, worker: str | None, reason: str | None) -> None:
        self.due = at + delay
        detail: dict[str, object] = {"delay_ms": delay // 1000, "due_at": rows.iso_time(self.due)}
        if reason is not None:
            detail["reason"] = reason
        self._row(State.RETRIED, at, worker=worker, detail=jsonb(detail))
        self.state, self.worker = State.RETRIED, None

    def _row(
        self,
        state: State | Fact,
        at: int,
        *,
        worker: str | None = None,
        response: bytes = rows.NO_RESPONSE,
        detail: bytes = NULL,
    ) -> None:
        self.seq += 1
        self.at = at
        self.trail.append(
            self._head + rows.NUMBERS[self.seq] + rows.STATES[state] + rows.worker(worker)
            + rows.TOKENS[self.token] + response + detail + timestamp(at)
        )  # fmt: skip


class Simulator:
    """Decides each delivery's outcome, and collects replay totals and fenced writes."""

    def __init__(self, plan: Plan, figures: rows.Rollups) -> None:
        self._plan: Final = plan
        self._figures: Final = figures
        self._rng: Final = plan.rng
        self._replays: Final[dict[int, list[Replay]]] = defaultdict(list)
        for replay in plan.replays:
            self._replays[replay.subscription].append(replay)
        self._waits: Final = _sample_durations(plan.rng, median=0.02, spread=1.1)
        self._latencies: Final = _sample_durations(plan.rng, median=0.12, spread=0.8)
        self.requeued: Final[Counter[bytes]] = Counter()
        self.delivered: Final[Counter[bytes]] = Counter()
        self.failed: Final[Counter[bytes]] = Counter()
        self.fenced: Final[list[bytes]] = []

    def simulate(self, delivery: Delivery, sub: Subscription) -> None:
        """Simulate a delivery until it finishes or the history ends."""
        if sub.paused_at is not None and delivery.at >= sub.paused_at:
            return
        with suppress(EndOfHistoryError):
            self._run_attempts(delivery, sub, roll=self._rng.random())
            while (
                delivery.state is State.DLQ and (replay := self._next_replay(delivery)) is not None
            ):
                delivery.replay(replay.at + int(self._rng.random() * 60 * _SECOND), replay)
                self.requeued[replay.id] += 1
                self._run_attempts(
                    delivery, sub, roll=sub.rejected + sub.exhausted + self._rng.random()
                )
                ended = self.delivered if delivery.dead_at is None else self.failed
                ended[replay.id] += 1
            if delivery.state is State.DLQ and self._rng.random() < 0.03:  # noqa: PLR2004
                at = delivery.at + int(self._rng.random() * 5 * DAY)
                delivery.discard(at, actor="user kim", reason="no longer wanted")

    def worker_at(self, at: int, host: int | None = None) -> str:
        """Return the id of a worker running at this time. Workers restart every few days."""
        if host is None:
            host = int(self._rng.random() * _HOSTS)
        period = (at - self._plan.start) // _WORKER_LIFETIME
        return f"worker-{host}-{(period * 2_654_435_761 + host) % 0x1000000:06x}"

    def workers(self) -> list[tuple[str, str, int, bool]]:
        """Return the recent workers as (id, host, start, is_running)."""
        last = (self._plan.until - self._plan.start) // _WORKER_LIFETIME
        workers = []
        for period in range(max(0, last - 2), last + 1):
            began = self._plan.start + period * _WORKER_LIFETIME
            for host in range(_HOSTS):
                name = self.worker_at(began, host)
                workers.append((name, f"worker-{host}", began, period == last))
        return workers

    def _run_attempts(self, delivery: Delivery, sub: Subscription, *, roll: float) -> None:
        """Make attempts until the delivery succeeds or is dead-lettered."""
        failures = 0
        if roll < sub.rejected + sub.exhausted:
            failures = 0 if roll < sub.rejected else sub.max_attempts
        elif roll < sub.rejected + sub.exhausted + sub.retried:
            failures = min(sub.max_attempts - 1, 1 + int(self._rng.random() * 2))
        while True:
            self._claim(delivery)
            if self._rng.random() < 0.0005 and delivery.used + 1 < sub.max_attempts:  # noqa: PLR2004
                self._freeze_worker(delivery, sub)
                self._claim(delivery)
            elif self._rng.random() < 0.0002:  # noqa: PLR2004 - a key was not there yet
                delivery.release(delivery.at + 3000, reason="key_unavailable", delay=60 * _SECOND)
                self._claim(delivery)
            delivery.attempt(delivery.at + 1500 + int(self._rng.random() * 5000), url=sub.url)
            is_down = sub.down_since is not None and delivery.at >= sub.down_since
            if delivery.used <= failures or is_down:
                self._fail(delivery, sub)
                if delivery.state is State.DLQ:
                    return
            elif roll < sub.rejected:
                delivery.fail(
                    self._response_at(delivery, sub), sub.permanent, reason="not_retryable"
                )
                return
            else:
                delivery.deliver(self._response_at(delivery, sub), status=200)
                return

    def _claim(self, delivery: Delivery) -> None:
        waited = self._waits[int(self._rng.random() * _SAMPLE_COUNT)]
        kind = WaitReason.WORKER
        if waited > _SECOND:
            kind = WaitReason.SLOT if self._rng.random() < 0.8 else WaitReason.RATE  # noqa: PLR2004
        at = max(delivery.due, delivery.at) + waited
        delivery.claim(at, worker=self.worker_at(at), waited_for=kind)

    def _fail(self, delivery: Delivery, sub: Subscription) -> None:
        _, status, _ = sub.retryable
        at = self._response_at(delivery, sub) if status is not None else delivery.at + _DEADLINE
        if delivery.used == sub.max_attempts:
            delivery.fail(at, sub.retryable, reason="budget_spent")
            return
        longest = min(sub.backoff_cap, sub.backoff_base * 2 ** min(delivery.used - 1, 20))
        delay = int(longest * (0.5 + self._rng.random() / 2) * _SECOND)
        delivery.fail(at, sub.retryable, delay=delay)

    def _freeze_worker(self, delivery: Delivery, sub: Subscription) -> None:
        """Stall the worker during a request. Half of them wake up later and are fenced."""
        holder, token = delivery.worker or "", delivery.token
        delivery.attempt(delivery.at + 2000, url=sub.url)
        delivery.expire(delivery.at + LEASE + 500_000, reaper=self.worker_at(delivery.at + LEASE))
        if self._rng.random() < 0.5:  # noqa: PLR2004
            noted_at = delivery.at + int(self._rng.random() * 20 * _SECOND)
            if noted_at <= self._plan.until:
                self._figures.count(delivery.number, noted_at, rows.FENCED)
                self.fenced.append(row(
                    delivery.field, text(holder), bigint(token), text(State.DELIVERED),
                    jsonb({"status": 200, "latency_ms": 31_000}), timestamp(noted_at),
                ))  # fmt: skip

    def _response_at(self, delivery: Delivery, sub: Subscription) -> int:
        took = int(self._latencies[int(self._rng.random() * _SAMPLE_COUNT)] * sub.latency)
        return delivery.at + min(took, _DEADLINE - 1)

    def _next_replay(self, delivery: Delivery) -> Replay | None:
        replays = self._replays.get(delivery.number, ())
        place = bisect(replays, delivery.at, key=lambda replay: replay.at)
        if place == len(replays) or delivery.at < replays[place].since:
            return None
        return replays[place]


def _sample_durations(rng: random.Random, *, median: float, spread: float) -> Sequence[int]:
    """Draw durations in advance, because picking one is cheaper than drawing it."""
    return [
        int(median * rng.lognormvariate(0, spread) * _SECOND) + 100 for _ in range(_SAMPLE_COUNT)
    ]

"""The simulation behind ``history.py``: subscriptions, traffic and each delivery's life.

All times are in microseconds since 1970.
"""

from __future__ import annotations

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
    Figures,
    begin,
    bigint,
    cell_of,
    integer,
    jsonb,
    moment,
    row,
    smallint,
    text,
    uuid,
)

from fencepost.deliveries.states import Fact, State
from fencepost.deliveries.timeline import SegmentKind, WaitReason
from fencepost.ids import uuid7
from fencepost.models import ErrorClass
from fencepost.stats.figures import (
    COUNTER_ID_BY_DLQ_REASON,
    DURATION_KIND_BY_SEGMENT,
    DURATION_KIND_BY_WAIT_REASON,
    DurationKind,
)

_EVERY, _FAILING = 7, 3  # every seventh customer often fails, starting at rank 3
_DOWN, _PAUSED, _REMOVED = 4, 5, 11  # customer ranks
_OLD: Final = 100  # this many of the largest customers predate the history
_THINGS: Final = (
    "invoice", "order", "payment", "shipment", "customer", "refund", "document", "booking",
)  # fmt: skip
_ACTS: Final = ("created", "updated", "paid", "cancelled", "sent", "closed", "approved", "failed")
_FIRMS: Final = (
    "acme", "globex", "initech", "umbrella", "hooli", "stark", "wayne", "tyrell", "wonka",
    "soylent",
)  # fmt: skip

Failure = tuple[ErrorClass, int | None, str]
_PASSING: Final[Sequence[Failure]] = (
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
_FINAL: Final[Sequence[Failure]] = (
    (ErrorClass.HTTP_4XX, 422, "422 Unprocessable Entity"),
    (ErrorClass.HTTP_4XX, 404, "404 Not Found"),
    (ErrorClass.HTTP_4XX, 400, "400 Bad Request"),
    (ErrorClass.HTTP_4XX, 401, "401 Unauthorized"),
    (ErrorClass.REDIRECT, 302, "302 Found to https://example.com/login, not followed"),
)

_RUSH: Final = MINUTE // 12
_BY_HOUR: Final = (4, 3, 2, 2, 2, 3, 4, 6, 9, 11, 12, 12, 11, 12, 13, 13, 12, 10, 8, 7, 6, 6, 5, 5)
_OFTEN: Final = 0.1
_REPLAYED: Final = 12

LEASE: Final = 30_000_000
_IN_FLIGHT: Final = DURATION_KIND_BY_SEGMENT[SegmentKind.IN_FLIGHT]

FENCED_COLUMNS: Final = "delivery_id worker_id fencing_token would_write detail noted_at"
_SECOND: Final = 1_000_000
_DEADLINE: Final = 15 * _SECOND
_HOSTS: Final = 6  # of workers
_LIFE_OF_A_WORKER: Final = 3 * DAY
_POOL: Final = 4096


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
    spent: float  # fraction that runs out of attempts
    retried: float  # fraction that succeeds after one or two failures
    passing: Failure  # its retryable failure
    final: Failure  # its permanent failure
    latency: float  # multiplier
    created_at: int
    paused_at: int | None
    removed_at: int | None
    down_since: int | None
    tenant: str | None = None
    node: int = 0  # which database has its history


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
            sub = _make(rng, made, len(customers) - 1, nth, span=(start, until))
            made += 1
            if made == count:
                sub = replace(
                    sub, max_attempts=most_attempts, backoff_cap=300.0, rejected=0.0, spent=0.3
                )
            customers[-1].append(sub)
    return customers


def _make(
    rng: random.Random, number: int, rank: int, nth: int, *, span: tuple[int, int]
) -> Subscription:
    start, until = span
    firm = _FIRMS[rank % len(_FIRMS)]
    fails = rank % _EVERY == _FAILING
    age = 1.0 if rank < _OLD else rng.random()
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
        spent=0.2 if fails else 0.01,
        retried=0.4 if fails else 0.04,
        passing=rng.choice(_PASSING),
        final=rng.choice(_FINAL),
        latency=rng.choice((0.5, 1.0, 1.0, 1.0, 4.0)),
        created_at=created_at,
        paused_at=until - 2 * DAY if (rank, nth) == (_PAUSED, 0) else None,
        removed_at=until - 30 * DAY if (rank, nth) == (_REMOVED, 0) else None,
        down_since=until - 6 * HOUR if (rank, nth) == (_DOWN, 0) else None,
    )


def _types_of(rank: int) -> tuple[str, ...]:
    thing = _THINGS[rank % len(_THINGS)]
    first = rank // len(_THINGS)
    return tuple(f"{thing}.{_ACTS[(first + n) % len(_ACTS)]}.c{rank}" for n in range(4))


@dataclass(frozen=True, slots=True)
class Replay:
    """A bulk replay of one subscription's dead letters since ``reaches_back_to``."""

    id: bytes
    subscription: int
    at: int
    actor: str
    reason: str
    reaches_back_to: int


@dataclass(frozen=True, kw_only=True)
class Plan:
    """The approximate size of a history. The same seed produces the same history."""

    deliveries: int
    until: int
    days: int = 365
    subscriptions: int = 10_000
    most_attempts: int = 1000  # of the last subscription, which gets very long trails
    nodes: int = 1  # with several, each customer is a tenant on one of them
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
        if self.nodes == 1:
            return customers
        # Each tenant goes to the node with the least traffic so far.
        traffic, tenants = [0.0] * self.nodes, []
        for rank, customer in enumerate(customers):
            node = traffic.index(min(traffic))
            traffic[node] += (1 + len(customer)) / (rank + 1)
            tenants.append([replace(sub, tenant=customer[0].name, node=node) for sub in customer])
        return tenants

    @cached_property
    def replays(self) -> Sequence[Replay]:
        """Two bulk replays a month, for subscriptions that often fail."""
        failing = [each.number for each in self.all if each.spent > _OFTEN][:_REPLAYED]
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
                    reaches_back_to=at - 14 * DAY,
                ))  # fmt: skip
        return replays

    def days_and_events(self) -> Iterator[tuple[int, list[int]]]:
        """Yield each day's end and the sorted times of its events.

        Traffic doubles over the history, drops at night and on weekends, and ends with a burst.
        """
        of_event = self._deliveries_of_an_event()
        weights = [
            (1 + day / self.days) * (0.55 if day % 7 in {5, 6} else 1.0) for day in range(self.days)
        ]
        whole = sum(weights)
        for day, weight in enumerate(weights):
            begin = self.start + day * DAY
            count = round(self.deliveries * weight / whole / of_event)
            hours = self.rng.choices(range(24), _BY_HOUR, k=count)
            times = [
                begin + (hour * HOUR - begin) % DAY + int(self.rng.random() * HOUR)
                for hour in hours
            ]
            if day == self.days - 1:
                busy = max(50, self.deliveries // 5000)
                times += [self.until - int(self.rng.random() * _RUSH) for _ in range(busy)]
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

    def _deliveries_of_an_event(self) -> float:
        # Half of a customer's events go to all of its subscriptions.
        shares = [1 / rank for rank in range(1, len(self.customers) + 1)]
        met = (
            share * (1 + (len(customer) - 1) / 2)
            for share, customer in zip(shares, self.customers, strict=True)
        )
        return sum(met) / sum(shares)


class OverError(Exception):
    """The next step would fall after the end of the history."""


class Life:
    """One delivery. Each method makes a legal transition and records its trail and rollups."""

    __slots__ = (
        "_figures", "_head", "_is_replayed", "_until", "at", "attempts",
        "budget_start", "created_at", "dead_at", "dead_reason", "discarded_at", "due",
        "expiries", "first_attempt_at", "last_error", "last_status", "number", "received_at",
        "replay_id", "seq", "state", "token", "trail", "worker",
    )  # fmt: skip

    def __init__(self, id_: bytes, number: int, figures: Figures, *, until: int) -> None:
        self.number: Final = number
        self._figures: Final = figures
        self._head: Final = rows.TRAIL_HEAD + uuid(id_)
        self._until: Final = until
        self._is_replayed = False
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
        self._check(at)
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
        self._check(at)
        self._count(at, rows.ATTEMPTS, cell_of(DurationKind.PREPARING, at - self.at))
        self.attempts += 1
        self.state = State.ATTEMPTED
        self.first_attempt_at = self.first_attempt_at or at
        self._row(
            State.ATTEMPTED, at, worker=self.worker, detail=rows.attempted(self.attempts, url)
        )

    def deliver(self, at: int, *, status: int) -> None:
        """Record a successful response."""
        self._check(at)
        took = at - self.at
        is_first = self.attempts == 1
        self._end(at, rows.DELIVERED, *((rows.FIRST_DELIVERED,) if is_first else ()))
        self._finish(at)
        self.last_status, self.last_error, self.expiries = status, None, 0
        answer = rows.answer(status, None, took // 1000)
        self._row(State.DELIVERED, at, worker=self.worker, answer=answer)
        self.state, self.worker = State.DELIVERED, None

    def fail(
        self, at: int, failure: Failure, *, delay: int | None = None, reason: str = ""
    ) -> None:
        """Record a failure, then retry after ``delay`` or dead-letter with ``reason``."""
        self._check(at)
        error, status, message = failure
        took = at - self.at
        self._end(at, rows.FAILED)
        self.last_status, self.last_error, self.expiries = status, error, 0
        answer = rows.answer(status, message, took // 1000)
        self._row(
            Fact.FAILED, at, worker=self.worker, answer=answer, detail=rows.detail("class", error)
        )
        if delay is None:
            self._die(at, reason, cell=COUNTER_ID_BY_DLQ_REASON[error], worker=self.worker)
        else:
            self._retry(at, delay, worker=self.worker, reason=None)

    def expire(self, at: int, *, reaper: str) -> None:
        """Record a lease that expires during a request."""
        self._check(at)
        self._end(at, rows.LEASE_EXPIRIES)
        self.expiries += 1
        self.last_error = ErrorClass.LEASE_EXPIRED
        detail = jsonb({"from_state": self.state, "expiries": self.expiries})
        self._row(Fact.LEASE_EXPIRED, at, worker=self.worker, detail=detail)
        self._retry(at, 0, worker=reaper, reason="lease_expired")

    def release(self, at: int, *, reason: str, delay: int) -> None:
        """Record a lease released without a request."""
        self._check(at)
        self._count(at, cell_of(DurationKind.PREPARING, at - self.at))
        self._row(Fact.RELEASED, at, worker=self.worker, detail=rows.detail("reason", reason))
        self._retry(at, delay, worker=self.worker, reason=reason)

    def replay(self, at: int, replay: Replay) -> None:
        """Record a replay, which resets the attempts."""
        self._check(at)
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
        self._check(at)
        self._count(at, rows.DISCARDED, cell_of(DurationKind.PARKED, at - self.at))
        self._row(Fact.DISCARDED, at, detail=jsonb({"operator": actor, "reason": reason}))
        dead_at = self.dead_at
        self._die(at, f"discarded: {reason}", cell=None, worker=None)
        self.dead_at, self.discarded_at = dead_at, at

    def as_row(self, event: bytes, subscription: bytes, to: Subscription) -> bytes:
        """Encode the delivery's row. ``event`` holds the encoded id, type and position."""
        is_held = self.worker is not None
        is_waiting = self.state in {State.ENCRYPTED, State.RETRIED}
        due = self.due if is_waiting or is_held else None
        return b"".join((
            begin(26), self.field, event[:20], subscription, event[20:], rows.STATES[self.state],
            rows.NUMBERS[self.seq], rows.NUMBERS[self.attempts], rows.NUMBERS[to.max_attempts],
            rows.NUMBERS[self.budget_start], moment(self.first_attempt_at), moment(due),
            smallint(1 if self._is_replayed else 0), text(self.worker),
            moment(self.at + LEASE if is_held else None), rows.TOKENS[self.token],
            rows.NUMBERS[self.expiries], integer(self.last_status), text(self.last_error),
            text(self.dead_reason), moment(self.dead_at), moment(self.discarded_at),
            uuid(self.replay_id), moment(self.created_at), moment(self.at), text(to.tenant),
        ))  # fmt: skip

    @property
    def field(self) -> bytes:
        """The encoded id."""
        return self._head[len(begin(0)) :]

    @property
    def used(self) -> int:
        """Attempts since the last replay."""
        return self.attempts - self.budget_start

    def _check(self, at: int) -> None:
        if at > self._until:
            raise OverError

    def _count(self, at: int, *cells: int) -> None:
        self._figures.count(self.number, at, *cells)

    def _end(self, at: int, *cells: int) -> None:
        """Count a finished attempt."""
        retries = (rows.RETRIES,) if self.attempts > 1 else ()
        ended = () if self._is_replayed and self.used == 1 else (rows.ENDED, *retries)
        self._count(at, *ended, *cells, cell_of(_IN_FLIGHT, at - self.at))

    def _finish(self, at: int) -> None:
        """Count the end-to-end time, unless the delivery was replayed."""
        if not self._is_replayed:
            self._count(at, cell_of(DurationKind.TOTAL, at - self.received_at))

    def _die(self, at: int, reason: str, *, cell: int | None, worker: str | None) -> None:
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
        answer: bytes = rows.NO_ANSWER,
        detail: bytes = NULL,
    ) -> None:
        self.seq += 1
        self.at = at
        self.trail.append(
            self._head + rows.NUMBERS[self.seq] + rows.STATES[state] + rows.worker(worker)
            + rows.TOKENS[self.token] + answer + detail + moment(at)
        )  # fmt: skip


class Fates:
    """Decides each delivery's outcome on a node, and collects replay totals and fenced writes."""

    def __init__(self, plan: Plan, figures: rows.Figures, node: int) -> None:
        self._hosts: Final = range(node, max(_HOSTS, plan.nodes), plan.nodes)
        self._plan: Final = plan
        self._figures: Final = figures
        self._rng: Final = plan.rng
        self._replays: Final[dict[int, list[Replay]]] = defaultdict(list)
        for replay in plan.replays:
            self._replays[replay.subscription].append(replay)
        self._waits: Final = _pool(plan.rng, median=0.02, spread=1.1)
        self._flights: Final = _pool(plan.rng, median=0.12, spread=0.8)
        self.requeued: Final[Counter[bytes]] = Counter()
        self.delivered: Final[Counter[bytes]] = Counter()
        self.failed: Final[Counter[bytes]] = Counter()
        self.fenced: Final[list[bytes]] = []

    def live(self, life: Life, to: Subscription) -> None:
        """Simulate a delivery until it finishes or the history ends."""
        if to.paused_at is not None and life.at >= to.paused_at:
            return
        with suppress(OverError):
            self._spend_budget(life, to, roll=self._rng.random())
            while life.state is State.DLQ and (replay := self._next_replay(life)) is not None:
                life.replay(replay.at + int(self._rng.random() * 60 * _SECOND), replay)
                self.requeued[replay.id] += 1
                self._spend_budget(life, to, roll=to.rejected + to.spent + self._rng.random())
                ended = self.delivered if life.dead_at is None else self.failed
                ended[replay.id] += 1
            if life.state is State.DLQ and self._rng.random() < 0.03:  # noqa: PLR2004
                at = life.at + int(self._rng.random() * 5 * DAY)
                life.discard(at, actor="user kim", reason="no longer wanted")

    def worker_at(self, at: int, host: int | None = None) -> str:
        """Return the id of a worker running at this time. Workers restart every few days."""
        if host is None:
            host = self._hosts[int(self._rng.random() * len(self._hosts))]
        period = (at - self._plan.start) // _LIFE_OF_A_WORKER
        return f"worker-{host}-{(period * 2_654_435_761 + host) % 0x1000000:06x}"

    def workers(self) -> list[tuple[str, str, int, bool]]:
        """Return the recent workers as (id, host, start, is_running)."""
        last = (self._plan.until - self._plan.start) // _LIFE_OF_A_WORKER
        workers = []
        for period in range(max(0, last - 2), last + 1):
            began = self._plan.start + period * _LIFE_OF_A_WORKER
            for host in self._hosts:
                name = self.worker_at(began, host)
                workers.append((name, f"worker-{host}", began, period == last))
        return workers

    def _spend_budget(self, life: Life, to: Subscription, *, roll: float) -> None:
        """Make attempts until the delivery succeeds or is dead-lettered."""
        failures = 0
        if roll < to.rejected + to.spent:
            failures = 0 if roll < to.rejected else to.max_attempts
        elif roll < to.rejected + to.spent + to.retried:
            failures = min(to.max_attempts - 1, 1 + int(self._rng.random() * 2))
        while True:
            self._claim(life)
            if self._rng.random() < 0.0005 and life.used + 1 < to.max_attempts:  # noqa: PLR2004
                self._lose_worker(life, to)
                self._claim(life)
            elif self._rng.random() < 0.0002:  # noqa: PLR2004 - a key was not there yet
                life.release(life.at + 3000, reason="key_unavailable", delay=60 * _SECOND)
                self._claim(life)
            life.attempt(life.at + 1500 + int(self._rng.random() * 5000), url=to.url)
            is_down = to.down_since is not None and life.at >= to.down_since
            if life.used <= failures or is_down:
                self._fail(life, to)
                if life.state is State.DLQ:
                    return
            elif roll < to.rejected:
                life.fail(self._answer_at(life, to), to.final, reason="not_retryable")
                return
            else:
                life.deliver(self._answer_at(life, to), status=200)
                return

    def _claim(self, life: Life) -> None:
        waited = self._waits[int(self._rng.random() * _POOL)]
        kind = WaitReason.WORKER
        if waited > _SECOND:
            kind = WaitReason.SLOT if self._rng.random() < 0.8 else WaitReason.RATE  # noqa: PLR2004
        at = max(life.due, life.at) + waited
        life.claim(at, worker=self.worker_at(at), waited_for=kind)

    def _fail(self, life: Life, to: Subscription) -> None:
        _, status, _ = to.passing
        at = self._answer_at(life, to) if status is not None else life.at + _DEADLINE
        if life.used == to.max_attempts:
            life.fail(at, to.passing, reason="budget_spent")
            return
        longest = min(to.backoff_cap, to.backoff_base * 2 ** min(life.used - 1, 20))
        delay = int(longest * (0.5 + self._rng.random() / 2) * _SECOND)
        life.fail(at, to.passing, delay=delay)

    def _lose_worker(self, life: Life, to: Subscription) -> None:
        """Stall the worker during a request. Half of them wake up later and are fenced."""
        holder, token = life.worker or "", life.token
        life.attempt(life.at + 2000, url=to.url)
        life.expire(life.at + LEASE + 500_000, reaper=self.worker_at(life.at + LEASE))
        if self._rng.random() < 0.5:  # noqa: PLR2004
            noted_at = life.at + int(self._rng.random() * 20 * _SECOND)
            if noted_at <= self._plan.until:
                self._figures.count(life.number, noted_at, rows.FENCED)
                self.fenced.append(row(
                    life.field, text(holder), bigint(token), text(State.DELIVERED),
                    jsonb({"status": 200, "latency_ms": 31_000}), moment(noted_at),
                ))  # fmt: skip

    def _answer_at(self, life: Life, to: Subscription) -> int:
        took = int(self._flights[int(self._rng.random() * _POOL)] * to.latency)
        return life.at + min(took, _DEADLINE - 1)

    def _next_replay(self, life: Life) -> Replay | None:
        replays = self._replays.get(life.number, ())
        place = bisect(replays, life.at, key=lambda replay: replay.at)
        if place == len(replays) or life.at < replays[place].reaches_back_to:
            return None
        return replays[place]


def _pool(rng: random.Random, *, median: float, spread: float) -> Sequence[int]:
    """Draw durations in advance, because picking one is cheaper than drawing it."""
    return [int(median * rng.lognormvariate(0, spread) * _SECOND) + 100 for _ in range(_POOL)]

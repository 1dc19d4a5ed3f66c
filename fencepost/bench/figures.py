"""What a benchmark found, under the names that other programs read."""

from __future__ import annotations

import os
import platform
import random
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any, Final, Literal, Self
from uuid import UUID

from psycopg import Connection
from psycopg.rows import dict_row

from fencepost import __version__
from fencepost.deliveries.explanation import as_text
from fencepost.deliveries.timeline import build
from fencepost.store.deliveries import get_delivery, read_fenced, read_trail
from fencepost.store.lists import read_clock
from fencepost.store.queries import load

_PACKAGES: Final = ("psycopg", "requests", "urllib3", "pycurl", "cryptography")


_ENOUGH: Final = 2.0
"""How many times faster than the figure a receiver must be, to have no part in it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Drained:
    """What the part found that drains a backlog; None is what could not be measured here.

    Attributes:
        per_second: deliveries, while a tenth to nine tenths of them were done.
        worker_cpu_us: processor time of the workers for each delivery, in that time.
        postgres_cpu_us: likewise, of all processes of the server.
        receiver_cpu_us: likewise, of the receiver.
        memory_mb: what the largest worker occupied when so many per cent were done.
    """

    per_second: float | None
    worker_cpu_us: float | None
    postgres_cpu_us: float | None
    receiver_cpu_us: float | None
    memory_mb: Mapping[int, float]


@dataclass(frozen=True, slots=True, kw_only=True)
class Steady:
    """What the part found that publishes at a steady rate; None: nothing was delivered.

    Attributes:
        rate: events published each second.
        queue_wait_ms: from when a delivery could be sent to when a worker took it.
        ingest_ms: from the producer's statement to when it could be sent.
    """

    rate: float
    queue_wait_ms: Waits | None
    ingest_ms: Waits | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Figures:
    """One run; None is what its plan leaves out, or what could not be measured here.

    Attributes:
        plan: what was asked for.
        drained: the first part.
        published_to_delivered_per_second: the second part: from the first commit of a producer
            to the last outcome, sealing and fan-out included.
        steady: the third part.
        worker_rss_mb: the most memory that one worker has occupied.
        receiver: what received.
        receiver_per_second: how much it can, alone.
        server: version of PostgreSQL and what it does for durability.
        broken: invariants that did not hold, with the rows that break them.
        timeline: the story of a delivery of this run, taken at random.
    """

    plan: Plan
    drained: Drained | None
    published_to_delivered_per_second: float | None
    steady: Steady | None
    worker_rss_mb: float | None
    receiver: str
    receiver_per_second: float
    server: Mapping[str, str]
    broken: Mapping[str, Sequence[object]] = field(default_factory=dict)
    timeline: Sequence[str] = ()

    @property
    def is_limited_by_receiver(self) -> bool:
        """The receiver alone is hardly faster than what was measured with it."""
        drained = self.drained.per_second if self.drained else None
        reached = max(drained or 0.0, self.published_to_delivered_per_second or 0.0)
        return self.receiver_per_second < _ENOUGH * reached

    def to_json(self) -> dict[str, Any]:
        """Give the run as JSON has it."""
        drained, steady = self.drained, self.steady
        found = {
            "deliveries_per_second": drained.per_second if drained else None,
            "published_to_delivered_per_second": self.published_to_delivered_per_second,
            "steady_rate": steady.rate if steady else None,
            "worker_cpu_us": drained.worker_cpu_us if drained else None,
            "postgres_cpu_us": drained.postgres_cpu_us if drained else None,
            "receiver_cpu_us": drained.receiver_cpu_us if drained else None,
            "worker_rss_mb": self.worker_rss_mb,
            "receiver_per_second": self.receiver_per_second,
        }
        return {
            **{name: _rounded(value) for name, value in found.items()},
            "memory_mb": {
                str(share): _rounded(memory)
                for share, memory in (drained.memory_mb if drained else {}).items()
            },
            "queue_wait_ms": _waits(steady.queue_wait_ms if steady else None),
            "ingest_ms": _waits(steady.ingest_ms if steady else None),
            "receiver": self.receiver,
            "receiver_is_limit": self.is_limited_by_receiver,
            "invariants": {name: list(map(str, rows)) for name, rows in self.broken.items()},
            "parameters": asdict(self.plan),
            "machine": machine(),
            "versions": {**versions(), "postgresql": self.server["version"]},
            "server": dict(self.server),
            "timeline": list(self.timeline),
        }


def machine() -> dict[str, Any]:
    """Say what this runs on."""
    return {
        "system": platform.platform(terse=True),
        "processor": _proc_value("/proc/cpuinfo", "model name") or platform.processor(),
        "cores": os.cpu_count(),
        "memory_mb": int((_proc_value("/proc/meminfo", "MemTotal") or "0 kB").split()[0]) // 1024,
    }


def versions() -> dict[str, str]:
    """Say what of ours and others' is measured."""
    found = {"fencepost": __version__, "python": platform.python_version()}
    for package in _PACKAGES:
        try:
            found[package] = version(package)
        except PackageNotFoundError:
            continue
    return found


def _proc_value(path: str, name: str) -> str | None:
    try:
        lines = Path(path).read_text(encoding="utf-8").splitlines()
    except OSError:
        return None
    values = (line.partition(":")[2].strip() for line in lines if line.startswith(name))
    return next(values, None)


def _waits(waits: Waits | None) -> dict[str, float] | None:
    if waits is None:
        return None
    return {name: round(value, 2) for name, value in asdict(waits).items()}


def _rounded(value: float | None) -> float | None:
    return None if value is None else round(value, 1)


# What a run had done and used at each moment, and what it did while it ran evenly.

_BEGINS: Final = 0.1
_ENDS: Final = 0.9
"""Shares of the whole between which a run is even: neither starting nor running out."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Sample:
    """One moment of a run.

    Attributes:
        at: seconds of a clock that only rises.
        done: how many requests have come by then.
        cpu: seconds of processor time by then, by who has used them.
        memory_mb: what the largest worker occupies; None: nobody tells.
    """

    at: float
    done: int
    cpu: Mapping[str, float]
    memory_mb: float | None = None


@dataclass(frozen=True, slots=True)
class Series:
    """The samples of a run in their order.

    Attributes:
        samples: at least one.
        total: how many requests are the whole.
    """

    samples: Sequence[Sample]
    total: int

    def at_share(self, share: float) -> Sample:
        """Give the first sample at which this share of the whole was done, or else the last."""
        wanted = share * self.total
        return next((one for one in self.samples if one.done >= wanted), self.samples[-1])

    def steady(self) -> Self:
        """Give the stretch without start and end; all of it when it is too short to have one."""
        begins, ends = self.at_share(_BEGINS), self.at_share(_ENDS)
        if begins.done >= ends.done:
            return self
        return type(self)((begins, ends), self.total)

    @property
    def done(self) -> int:
        """How many requests came between the first and the last sample."""
        return self.samples[-1].done - self.samples[0].done

    @property
    def per_second(self) -> float | None:
        """How many came each second; None: nothing did."""
        seconds = self.samples[-1].at - self.samples[0].at
        return self.done / seconds if self.done and seconds else None

    def cpu_us(self, who: str) -> float | None:
        """Give the microseconds of processor time that each request has cost somebody.

        Args:
            who: a name in the samples; None comes back for any other.
        """
        first, last = (sample.cpu.get(who) for sample in (self.samples[0], self.samples[-1]))
        if first is None or last is None or not self.done:
            return None
        return (last - first) / self.done * 1e6


# What processes have used so far, as Linux tells it: processor time and memory.

_PROC: Final = Path("/proc")
_PARENT: Final = 1  # places in /proc/PID/stat behind the name, which may contain anything
_USED: Final = slice(11, 13)
_USED_BY_ENDED: Final = slice(13, 15)


def cpu_seconds(pid: int) -> float:
    """Give what a process has used, with the children it has seen end; 0 when it is gone."""
    found = _stat(pid)
    if found is None:
        return 0.0
    ticks = (*found[_USED], *found[_USED_BY_ENDED])
    return sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")


def cpu_seconds_of_all(parent: int) -> float:
    """Give what a process and all of its children have used, ended ones included."""
    return cpu_seconds(parent) + sum(map(cpu_seconds, children(parent)))


def peak_memory_mb(pids: Iterable[int]) -> float | None:
    """Give the most memory that any of these processes has occupied; None: nobody tells."""
    return _largest_mb(pids, "VmHWM:")


def memory_mb(pids: Iterable[int]) -> float | None:
    """Give what the largest of these processes occupies now; None: nobody tells."""
    return _largest_mb(pids, "VmRSS:")


def children(pid: int) -> list[int]:
    """List the processes that a process has started and that still run."""
    found: list[int] = []
    for path in _PROC.glob(f"{pid}/task/*/children"):
        try:
            found += map(int, path.read_text(encoding="utf-8").split())
        except OSError:  # the thread has ended
            continue
    return found


def postmaster(backend: int) -> int | None:
    """Give the server to which one of its sessions belongs; None: it runs elsewhere.

    Args:
        backend: the session's process, as the server numbers it.
    """
    try:
        title = (_PROC / str(backend) / "cmdline").read_bytes()
    except OSError:
        return None
    stat = _stat(backend)
    if stat is None or not title.startswith(b"postgres:"):
        return None
    return int(stat[_PARENT])


def is_measurable() -> bool:
    """Say whether this system tells what its processes use."""
    return (_PROC / "self" / "stat").exists()


def _stat(pid: int) -> list[str] | None:
    try:
        text = (_PROC / str(pid) / "stat").read_text(encoding="utf-8", errors="replace")
    except OSError:
        return None
    return text.rpartition(")")[2].split()


def _largest_mb(pids: Iterable[int], what: str) -> float | None:
    found = [kb for pid in pids if (kb := _status_kb(pid, what)) is not None]
    return max(found) / 1024 if found else None


def _status_kb(pid: int, what: str) -> int | None:
    try:
        lines = (_PROC / str(pid) / "status").read_text(encoding="utf-8").splitlines()
    except OSError:
        return None
    return next((int(line.split()[1]) for line in lines if line.startswith(what)), None)


# What a benchmark is asked to do, and which subscription each of its events is for.

_GOLDEN: Final = 0.6180339887498949
"""Its multiples spread evenly over 0 to 1: shares hold in any stretch of events."""

Part = Literal["drain", "published", "steady"]
PARTS: Final[tuple[Part, ...]] = ("drain", "published", "steady")
"""Of a run: a backlog is drained; events are published and delivered at once, then steadily."""

WELL: Final = "well"
FAILING: Final = "failing"
HANGING: Final = "hanging"


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The parameters of a run.

    Attributes:
        transport: what sends the requests.
        workers: processes.
        parts: what to measure.
        deliveries: to be drained; half as many are published and delivered at once.
        seconds: how long the steady part takes.
        rate: events per second of that part; None: half of what the parts before it reached.
        payload: bytes of each event.
        response: bytes of each answer's body; 0: an answer without one.
        subscriptions: to receivers that are well.
        failing: share of all traffic that goes to one more subscription, which answers 503.
        hanging: share that goes to another one, which never answers.
        backlog: deliveries that wait besides.
        is_sleeping: whether those are due tomorrow, and not now.
    """

    transport: str = "requests"
    workers: int = 1
    parts: tuple[Part, ...] = PARTS
    deliveries: int = 20_000
    seconds: float = 5.0
    rate: float | None = None
    payload: int = 500
    response: int = 0
    subscriptions: int = 100
    failing: float = 0.0
    hanging: float = 0.0
    backlog: int = 0
    is_sleeping: bool = False

    @property
    def names(self) -> list[str]:
        """Name all subscriptions; each listens to the event type that is named like it."""
        troubled = [name for name in (FAILING, HANGING) if getattr(self, name)]
        return [*(f"{WELL}_{n}" for n in range(self.subscriptions)), *troubled]

    def name_of(self, number: int) -> str:
        """Say which subscription the event of this number is for."""
        luck = (number * _GOLDEN) % 1
        if luck < self.hanging:
            return HANGING
        if luck < self.hanging + self.failing:
            return FAILING
        return f"{WELL}_{number % self.subscriptions}"

    def well_ones(self, count: int, *, start: int = 0) -> int:
        """Count the events for receivers that are well, from number ``start`` on."""
        return sum(self.name_of(n) not in {HANGING, FAILING} for n in range(start, start + count))

    def events(self, count: int, *, start: int = 0) -> Iterator[tuple[str, bytes]]:
        """Invent events: their types and payloads."""
        for number in range(start, start + count):
            head = f'{{"number": {number}, "padding": "'
            padding = max(0, self.payload - len(head) - 2)
            yield f"bench.{self.name_of(number)}", f'{head}{"x" * padding}"}}'.encode()


# The timeline of one delivery of a run, at random: figures of what reads wrong are worthless.

_SQL: Final = load("bench.sql")


def tell(conn: Connection[Any], plan: Plan, chance: random.Random) -> Sequence[str]:
    """Give the timeline of a delivered one; nothing when there is none."""
    place = chance.randrange(max(1, plan.well_ones(plan.deliveries)))
    row = conn.execute(_SQL.pick_one, {"place": place}).fetchone()
    if row is None:
        return ()
    timeline = build(
        read_trail(conn, row[0]),
        delivery=get_delivery(conn, row[0]),
        fenced=read_fenced(conn, row[0]),
        now=read_clock(conn),
        is_paused=False,
    )
    return list(as_text(timeline.rows, timeline.fenced))


# Figures that the trail itself tells, after a part of a run: when what happened.


@dataclass(frozen=True, slots=True, kw_only=True)
class Waits:
    """Percentiles of milliseconds."""

    p50: float
    p95: float
    p99: float


def drained_per_second(conn: Connection[Any], since: object) -> float | None:
    """Give how many were delivered each second, from a tenth of them to nine tenths.

    Args:
        conn: the owner's.
        since: the part's beginning, database time.

    Returns:
        None when that is no stretch of time: too few were delivered.
    """
    return _first(conn.execute(_SQL.measure_drain, {"since": since}).fetchone())


def arrived_per_second(conn: Connection[Any], since: object) -> float | None:
    """Give the rate from the first event published since then to the last outcome."""
    return _first(conn.execute(_SQL.measure_arrival, {"since": since}).fetchone())


def waits(
    conn: Connection[Any],
    since: object,
    subscriptions: Sequence[UUID],
    *,
    until: object = "infinity",
) -> tuple[Waits, Waits] | None:
    """Give how long deliveries made since then have waited for a worker, and their ingest before.

    Args:
        conn: the owner's.
        since: the part's beginning, database time.
        subscriptions: whose deliveries count.
        until: the part's end.

    Returns:
        None when there are none.
    """
    with conn.cursor(row_factory=dict_row) as cur:
        params = {"since": since, "until": until, "ids": list(subscriptions)}
        row = cur.execute(_SQL.measure_waits, params).fetchone()
    if row is None or row["wait_p50"] is None:
        return None
    wait, ingest = (
        Waits(**{name: row[f"{kind}_{name}"] for name in ("p50", "p95", "p99")})
        for kind in ("wait", "ingest")
    )
    return wait, ingest


def _first(row: Sequence[Any] | None) -> float | None:
    return None if row is None else row[0]

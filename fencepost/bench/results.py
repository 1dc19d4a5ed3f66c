"""The benchmark's results, and how they are read from samples and the trail."""

import math
import random
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, Final, Self
from uuid import UUID

from psycopg import Connection
from psycopg.rows import dict_row

from fencepost.bench.machine import describe_machine, software_versions
from fencepost.bench.plan import BenchmarkPlan
from fencepost.deliveries.explanation import format_trail
from fencepost.deliveries.timeline import build_timeline
from fencepost.store.history.deliveries import get_delivery, read_fenced_writes, read_trail
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_value, read_database_time

_SQL: Final = load_named_statements("bench.sql")
# The receiver must be this many times faster than the measured rate, or it may be the bottleneck.
_RECEIVER_HEADROOM_FACTOR: Final = 2.0
_WARM_UP_END_FRACTION: Final = 0.1  # the fraction of requests received when the warm-up ends
_COOL_DOWN_START_FRACTION: Final = 0.9  # the fraction received when the cool-down begins


@dataclass(frozen=True, slots=True, kw_only=True)
class DrainBenchmarkResults:
    """Results of ``drain``, between 10% and 90% done. None means it could not be measured.

    CPU times are per delivery. ``memory_mb`` maps percent done to the largest worker's RSS.
    """

    per_second: float | None
    worker_cpu_us: float | None
    postgres_cpu_us: float | None
    receiver_cpu_us: float | None
    memory_mb: Mapping[int, float]

    @property
    def cpu_seconds_per_1000(self) -> dict[str, float]:
        """CPU time per 1,000 deliveries, for each program that could be measured."""
        cpu_us = {
            "workers": self.worker_cpu_us,
            "PostgreSQL": self.postgres_cpu_us,
            "receiver": self.receiver_cpu_us,
        }
        return {name: us / 1000 for name, us in cpu_us.items() if us is not None}


@dataclass(frozen=True, slots=True, kw_only=True)
class PublishBenchmarkResults:
    """Results of a part that publishes events, most often one per HTTP call or transaction."""

    events: int
    # Events per second, from the first publish until the last webhook arrives or, if no
    # subscription matches, until the last fan-out.
    per_second: float
    # The time from the start of an API call, or of a COMMIT, to its webhook's arrival.
    latency_ms: LatencyPercentiles | None
    cpu_seconds_per_1000: Mapping[str, float]  # CPU time per 1,000 events, by program
    rss_mb: float | None = None  # the total RSS of all worker and API processes at the end
    pss_mb: float | None = None  # like rss_mb, with shared pages divided among the processes
    worker_mb: float | None = None  # peak RSS of the largest worker
    connections_per_1000: float | None = None  # new connections at the receivers, per 1,000 events
    wal_kb: float | None = None  # WAL written per event, including the application's own row


BASELINE_BY_PART: Final = {"ordered": "unlimited", "limited": "unlimited", "http-20": "http-100"}
"""The parts whose CPU is also given as a multiple of another's."""


def cpu_multiples(results: Mapping[str, PublishBenchmarkResults]) -> dict[str, float]:
    """Return how many times the CPU of its baseline each such part took for an event."""
    cpu = {part: sum(each.cpu_seconds_per_1000.values()) for part, each in results.items()}
    return {
        part: cpu[part] / cpu[baseline]
        for part, baseline in BASELINE_BY_PART.items()
        if part in cpu and cpu[baseline]
    }


@dataclass(frozen=True, slots=True, kw_only=True)
class PublishMethodResults:
    """Results of ``transaction`` without a worker, keyed by publishing method."""

    # Commits per second. The key "outbox" is the baseline: an insert into a plain table that is not
    # Fencepost's.
    per_second: Mapping[str, float]
    added_ms: Mapping[str, float]  # the time that publishing adds to a transaction that runs alone


@dataclass(frozen=True, slots=True, kw_only=True)
class SourceDrainResults:
    """How a source's backlog was drained. Each list has a value for each quarter of it."""

    rows: int
    per_second: Sequence[float]
    worker_mb: Sequence[float | None]
    quiet_ms: float  # the longest time from commit to webhook for another tenant
    rate_beside_quiet: float  # as a share of the rate alone


@dataclass(frozen=True, slots=True, kw_only=True)
class ManySourcesResults:
    """The most connections to our database that one worker held for its sources and all else."""

    sources: int
    connections: int


@dataclass(frozen=True, slots=True, kw_only=True)
class RelayResults:
    """Results of ``relay`` that do not fit into ``PublishBenchmarkResults``."""

    producers: PublishMethodResults
    wal_kb: float  # WAL written at the source for an event of 500 bytes
    after_silence_ms: float  # the longest time from commit to webhook after an idle period
    idle_writes: int  # write transactions at the source while nothing is published
    idle_sessions: Sequence[str]  # the state of each of the relay's connections to the source
    backlog: SourceDrainResults
    kept_rows_read: int  # by a restarted worker, of an idle source
    many_sources: ManySourcesResults


@dataclass(frozen=True, slots=True, kw_only=True)
class OverloadResults:
    """Results of ``overload``, in deliveries per second."""

    best_sustained: float
    offered_twice: float
    from_backlog: float


@dataclass(frozen=True, slots=True, kw_only=True)
class SteadyRateResults:
    """Results of ``steady``. The waits are None if nothing was delivered."""

    rate: float  # events per second
    queue_wait_ms: LatencyPercentiles | None  # from when a delivery is due until it is claimed
    ingest_ms: LatencyPercentiles | None  # from the producer's statement until the delivery is due


@dataclass(frozen=True, slots=True, kw_only=True)
class BenchmarkResults:
    """Results of a run. None means skipped or not measurable on this system."""

    plan: BenchmarkPlan
    drained: DrainBenchmarkResults | None
    # Events per second, from the first publish until the last delivery finishes.
    published_to_delivered_per_second: float | None
    steady: SteadyRateResults | None
    one_endpoint: DrainBenchmarkResults | None
    called: Mapping[str, PublishBenchmarkResults]
    producers: PublishMethodResults | None = None
    relayed: RelayResults | None = None
    overload: OverloadResults | None = None
    labelled: Mapping[str, Mapping[str, float]]  # the figures of ``bulk`` and ``publish``
    worker_rss_mb: float | None  # the peak RSS of the largest worker
    receiver: str
    receiver_per_second: float  # the receiver's own request rate, measured without Fencepost
    server: Mapping[str, str]  # PostgreSQL's version and durability settings
    # The rows that break each of the invariants that ``fencepost verify`` checks.
    broken: Mapping[str, Sequence[object]] = field(default_factory=dict)
    timeline: Sequence[str] = ()  # the timeline of a random delivery

    @property
    def cpu_results_by_benchmark(
        self,
    ) -> dict[str, DrainBenchmarkResults | PublishBenchmarkResults]:
        """The results of the parts that measure CPU time."""
        drains: dict[str, DrainBenchmarkResults | None] = {
            "drain": self.drained,
            "one-endpoint": self.one_endpoint,
        }
        return {**{part: result for part, result in drains.items() if result}, **self.called}

    @property
    def is_limited_by_receiver(self) -> bool:
        """Whether the receiver was too slow for the result to be trusted."""
        parts_using_receiver = {"drain", "one-endpoint", "latency", "http"}
        rates = (
            result.per_second
            for part, result in self.cpu_results_by_benchmark.items()
            if part in parts_using_receiver
        )
        best_rate = max(rate or 0.0 for rate in (*rates, self.published_to_delivered_per_second))
        return self.receiver_per_second < _RECEIVER_HEADROOM_FACTOR * best_rate

    def to_json(self) -> dict[str, Any]:
        """Return the output of ``--json``."""
        queue_wait_ms = self.steady.queue_wait_ms if self.steady else None
        ingest_ms = self.steady.ingest_ms if self.steady else None
        memory_mb = self.drained.memory_mb if self.drained else {}
        return {
            **{name: _round_to_tenth(value) for name, value in self._headline_metrics().items()},
            "memory_mb": {
                str(share): _round_to_tenth(memory) for share, memory in memory_mb.items()
            },
            "queue_wait_ms": _latencies_to_rounded_dict(queue_wait_ms),
            "ingest_ms": _latencies_to_rounded_dict(ingest_ms),
            "parts": {
                part: asdict(result) | {"cpu_seconds_per_1000": result.cpu_seconds_per_1000}
                for part, result in self.cpu_results_by_benchmark.items()
            },
            "cpu_multiples": cpu_multiples(self.called),
            "producers": self.producers and asdict(self.producers),
            "relay": self.relayed and asdict(self.relayed),
            "overload": self.overload and asdict(self.overload),
            **self.labelled,
            "receiver": self.receiver,
            "receiver_is_limit": self.is_limited_by_receiver,
            "invariants": {name: list(map(str, rows)) for name, rows in self.broken.items()},
            "parameters": asdict(self.plan),
            "machine": describe_machine(),
            "versions": {**software_versions(), "postgresql": self.server["version"]},
            "server": dict(self.server),
            "timeline": list(self.timeline),
        }

    def _headline_metrics(self) -> dict[str, float | None]:
        drained = self.drained
        return {
            "deliveries_per_second": drained.per_second if drained else None,
            "published_to_delivered_per_second": self.published_to_delivered_per_second,
            "steady_rate": self.steady.rate if self.steady else None,
            "worker_cpu_us": drained.worker_cpu_us if drained else None,
            "postgres_cpu_us": drained.postgres_cpu_us if drained else None,
            "receiver_cpu_us": drained.receiver_cpu_us if drained else None,
            "worker_rss_mb": self.worker_rss_mb,
            "receiver_per_second": self.receiver_per_second,
        }


def _latencies_to_rounded_dict(waits: LatencyPercentiles | None) -> dict[str, float] | None:
    if waits is None:
        return None
    return {name: round(value, 2) for name, value in asdict(waits).items()}


def _round_to_tenth(value: float | None) -> float | None:
    return None if value is None else round(value, 1)


# Samples of progress, CPU time and memory during a run


@dataclass(frozen=True, slots=True, kw_only=True)
class ProgressAndCpuSample:
    """Cumulative counters at one point in a run."""

    at: float  # when the sample was taken, by time.monotonic()
    done: int  # requests received
    cpu: Mapping[str, float]  # CPU seconds used so far, by process
    memory_mb: float | None = None  # RSS of the largest worker


@dataclass(frozen=True, slots=True)
class ProgressSampleSeries:
    """One or more samples, in order, from a run of ``total`` requests."""

    samples: Sequence[ProgressAndCpuSample]
    total: int

    def first_sample_at_progress(self, share: float) -> ProgressAndCpuSample:
        """Return the first sample with this fraction done, or else the last."""
        target_count = share * self.total
        return next(
            (sample for sample in self.samples if sample.done >= target_count), self.samples[-1]
        )

    def without_warm_up_and_cool_down(self) -> Self:
        """Return the series without its warm-up and cool-down, unless the run is too short."""
        begins = self.first_sample_at_progress(_WARM_UP_END_FRACTION)
        ends = self.first_sample_at_progress(_COOL_DOWN_START_FRACTION)
        # Less than a second is too short to measure, because CPU time comes in 10 ms ticks.
        if begins.done >= ends.done or ends.at - begins.at < 1:
            return self
        return type(self)((begins, ends), self.total)

    @property
    def request_count(self) -> int:
        """Requests received between the first and the last sample."""
        return self.samples[-1].done - self.samples[0].done

    @property
    def requests_per_second(self) -> float | None:
        """Requests per second, or None if there were none."""
        seconds = self.samples[-1].at - self.samples[0].at
        return self.request_count / seconds if self.request_count and seconds else None

    def cpu_us_per_request(self, process: str) -> float | None:
        """Return a process's CPU microseconds per request, or None if it was not sampled."""
        first, last = (sample.cpu.get(process) for sample in (self.samples[0], self.samples[-1]))
        if first is None or last is None or not self.request_count:
            return None
        return (last - first) / self.request_count * 1e6


# Measurements from the trail. The functions' ``since`` argument is a time on the database's clock.


def read_timeline_for_spot_check(
    conn: Connection[Any], plan: BenchmarkPlan, rng: random.Random
) -> Sequence[str]:
    """Return the timeline of a random successful delivery, as a sanity check on the run."""
    offset = rng.randrange(max(1, plan.count_healthy_deliveries(plan.deliveries)))
    row = conn.execute(_SQL.pick_delivery_for_spot_check, {"place": offset}).fetchone()
    if row is None:
        return ()
    timeline = build_timeline(
        read_trail(conn, row[0]),
        delivery=get_delivery(conn, row[0]),
        fenced=read_fenced_writes(conn, row[0]),
        now=read_database_time(conn),
        is_paused=False,
    )
    return list(format_trail(timeline.rows, timeline.fenced))


@dataclass(frozen=True, slots=True, kw_only=True)
class LatencyPercentiles:
    """Percentiles in milliseconds."""

    p50: float
    p95: float
    p99: float

    @classmethod
    def from_latencies(cls, waits: Iterable[float]) -> Self:
        """Return the nearest-rank percentiles of one or more waits."""
        ranked = sorted(waits)
        p50, p95, p99 = (ranked[math.ceil(len(ranked) * p / 100) - 1] for p in (50, 95, 99))
        return cls(p50=p50, p95=p95, p99=p99)


def drain_deliveries_per_second(conn: Connection[Any], since: object) -> float | None:
    """Return deliveries per second between 10% and 90% done, or None if there were too few."""
    return fetch_value(conn, _SQL.drain_deliveries_per_second, {"since": since})


def end_to_end_events_per_second(conn: Connection[Any], since: object) -> float | None:
    """Return events per second from the first publish to the last outcome."""
    return fetch_value(conn, _SQL.end_to_end_events_per_second, {"since": since})


def queue_and_ingest_latency(
    conn: Connection[Any], since: object, subscriptions: Sequence[UUID]
) -> tuple[LatencyPercentiles, LatencyPercentiles] | None:
    """Return the queue wait and ingest time of new deliveries, or None if there are none."""
    with conn.cursor(row_factory=dict_row) as cur:
        params = {"since": since, "until": "infinity", "ids": list(subscriptions)}
        row = cur.execute(_SQL.queue_and_ingest_latency, params).fetchone()
    if row is None or row["wait_p50"] is None:
        return None
    wait, ingest = (
        LatencyPercentiles(**{name: row[f"{kind}_{name}"] for name in ("p50", "p95", "p99")})
        for kind in ("wait", "ingest")
    )
    return wait, ingest

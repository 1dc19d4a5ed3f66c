"""The benchmark's parts and parameters."""

import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, Literal

from fencepost.bench.payloads import numbered_payload

_GOLDEN_RATIO_CONJUGATE: Final = 0.6180339887498949
"""This number's multiples spread evenly mod 1, so failures spread evenly over the events."""

BenchmarkName = Literal[
    "drain", "published", "steady", "one-endpoint", "latency", "http", "unsubscribed",
    "https", "long-tail", "tenants", "tenants-latency", "overload", "transaction", "relay",
    "ordered", "limited", "http-20", "publish", "bulk", "outage", "lifetime", "ceilings",
]  # fmt: skip
DEFAULT_BENCHMARKS: Final[tuple[BenchmarkName, ...]] = ("drain", "published", "steady")
API_BENCHMARKS: Final[tuple[BenchmarkName, ...]] = ("latency", "http", "unsubscribed", "http-20")
LIMIT_BENCHMARKS: Final[tuple[BenchmarkName, ...]] = ("ordered", "limited")
TENANT_TRAFFIC_BENCHMARKS: Final[tuple[BenchmarkName, ...]] = (
    "https",
    "long-tail",
    "tenants",
    "tenants-latency",
)
CUSTOMER_SERVER_BENCHMARKS: Final[tuple[BenchmarkName, ...]] = (
    *TENANT_TRAFFIC_BENCHMARKS,
    "overload",
    "transaction",
    "relay",
)
LIFETIME_BENCHMARKS: Final[tuple[BenchmarkName, ...]] = ("lifetime", "ceilings")
ALL_BENCHMARK_NAMES: Final[tuple[BenchmarkName, ...]] = (
    *DEFAULT_BENCHMARKS,
    "one-endpoint",
    *LIMIT_BENCHMARKS,
    *API_BENCHMARKS,
    *CUSTOMER_SERVER_BENCHMARKS,
    "publish",
    "bulk",
    "outage",
    *LIFETIME_BENCHMARKS,
)
AGED_DATABASE_EVENT_COUNT: Final = 2_000_000
# The number of deliveries that each HTTP transport sends in about ten seconds.
_DELIVERY_COUNT_BY_TRANSPORT: Final = {"native": 80_000, "requests": 20_000}
_LIFETIME_EVENTS: Final = 10_000
_BACKLOG_DELIVERIES: Final = 10_000
_OUTAGE_EVENTS: Final = 20_000
OUTAGE_SECONDS: Final = 60.0
WARM_UP_FRACTION: Final = 0.25  # the warm-up's length, as a fraction of the measured time
DEFAULT_EVENTS_PER_SECOND: Final = 100.0

HEALTHY_SUBSCRIPTION_PREFIX: Final = "well"
FAILING_SUBSCRIPTION_NAME: Final = "failing"
HANGING_SUBSCRIPTION_NAME: Final = "hanging"


@dataclass(frozen=True, slots=True, kw_only=True)
class BenchmarkPlan:
    """The parameters of a run. See ``fencepost bench --help``."""

    transport: str = "native"
    workers: int = 1
    parts: tuple[BenchmarkName, ...] = DEFAULT_BENCHMARKS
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
    connections: int = 64
    has_tenant: bool = False
    tenants: int | None = None
    tenant_payload: int = 2000
    aged: int = 0  # the number of old events to insert before ``transaction`` or ``lifetime``
    keys: Literal["random", "sorted"] = "random"  # the application's idempotency keys
    database_delay: float = 0.0  # milliseconds added to the worker's round trips in ``lifetime``
    step: int = 60  # the most seconds that the clock of ``outage`` skips at once

    @property
    def default_deliveries(self) -> int:
        """The size of a run of these parts, for a user who chooses none."""
        if not set(self.parts).isdisjoint(LIFETIME_BENCHMARKS):
            return math.ceil(self.rate * self.seconds) if self.rate else _LIFETIME_EVENTS
        if "outage" in self.parts:
            return _OUTAGE_EVENTS
        if set(self.parts).intersection({*LIMIT_BENCHMARKS, "bulk"}):
            return _BACKLOG_DELIVERIES
        return _DELIVERY_COUNT_BY_TRANSPORT[self.transport]

    @property
    def subscription_names(self) -> list[str]:
        """The subscription names. Each subscribes to the event type ``bench.<name>``."""
        healthy = [f"{HEALTHY_SUBSCRIPTION_PREFIX}_{n}" for n in range(self.subscriptions)]
        return healthy + self.troubled_subscription_names

    @property
    def troubled_subscription_names(self) -> list[str]:
        """The names of the failing and the hanging subscription, if they get any events."""
        return [
            name
            for name in (FAILING_SUBSCRIPTION_NAME, HANGING_SUBSCRIPTION_NAME)
            if getattr(self, name)
        ]

    def subscription_for_event(self, number: int) -> str:
        """Return the subscription that receives the event with this number."""
        position = (number * _GOLDEN_RATIO_CONJUGATE) % 1
        if position < self.hanging:
            return HANGING_SUBSCRIPTION_NAME
        if position < self.hanging + self.failing:
            return FAILING_SUBSCRIPTION_NAME
        return f"{HEALTHY_SUBSCRIPTION_PREFIX}_{number % self.subscriptions}"

    def count_healthy_deliveries(self, count: int, *, start: int = 0) -> int:
        """Count the events in this range that go to healthy subscriptions."""
        return sum(
            self.subscription_for_event(n)
            not in {HANGING_SUBSCRIPTION_NAME, FAILING_SUBSCRIPTION_NAME}
            for n in range(start, start + count)
        )

    def generate_events(self, count: int, *, start: int = 0) -> Iterator[tuple[str, bytes]]:
        """Generate event types and payloads."""
        for number in range(start, start + count):
            yield f"bench.{self.subscription_for_event(number)}", self.event_payload(number)

    def event_payload(self, number: int) -> bytes:
        """Return the payload of the event with this number."""
        return numbered_payload(f'"number": {number}', number, self.payload)

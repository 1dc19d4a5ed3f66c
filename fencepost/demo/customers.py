"""The demo's invented customers: their endpoints, their responses and their events.

The generated history and the live receivers both use this module, so that they behave alike.
"""

import itertools
from bisect import bisect
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from fnmatch import fnmatch
from random import Random
from typing import Any, Final
from uuid import NAMESPACE_OID, uuid5

from fencepost.events import TENANT_WILDCARD
from fencepost.health.incidents import DOWN_AFTER
from fencepost.stats.figures import DAY, round_down_to_period

EVENT_INTERVAL: Final = timedelta(seconds=4)
"""The time between events in the live demo, and at the end of the generated history."""

RETENTION: Final = timedelta(days=2)
"""How long the demo keeps events. It is short, so that only daily counts reach further back."""

EVENT_TYPES: Final[Mapping[str, tuple[str, Mapping[str, str | int]]]] = {
    "order.created": ("An order was placed.", {"items": 3, "total": 12900}),
    "order.shipped": ("An order has left the warehouse.", {"carrier": "dhl"}),
    "invoice.paid": ("An invoice was paid in full.", {"amount": 12900, "currency": "EUR"}),
    "invoice.sent": ("An invoice was sent.", {"amount": 12900, "due_in_days": 30}),
}
RETRY_SCHEDULE: Final = {"max_attempts": 5, "backoff_base_seconds": 2, "backoff_cap_seconds": 8}
"""The retry schedule of most subscriptions, short enough for the user to watch it run out."""

_FLAKY_SUCCEEDS_BY_ATTEMPT: Final = 3  # the attempt on which even a flaky endpoint succeeds
_SHORT_ID_LENGTH: Final = 6  # a whole UUID in a URL would be masked as a secret
_GOLDEN_RATIO_FRACTION: Final = 0.618034


@dataclass(frozen=True, slots=True)
class SimulatedResponse:
    """A response, sent after ``delay`` seconds."""

    status: int
    body: bytes
    delay: float = 0.02


@dataclass(frozen=True, slots=True)
class Outage:
    """A period in which an endpoint always fails. The times count back from the demo's start."""

    answer: SimulatedResponse
    began: timedelta
    ended: timedelta | None = None  # None while the outage is ongoing


@dataclass(frozen=True, slots=True, eq=False)
class DemoEndpoint:
    """A subscription and its receiver.

    Attributes:
        tenant: ``*`` for the shop's own.
        delay: its usual response time, in seconds.
        flaky: the share of events whose first attempt fails.
        expressions: a filter or a transformation. Such an endpoint has no history.
        retry_preset: its schedule, in place of ``RETRY_SCHEDULE``.
        options: further fields of its subscription.
        age: how long ago it was added.
        loss: the share of its deliveries that failed for good, in the daily counts.
        loss_last_week: the same in the last seven days, if it has got worse.
    """

    tenant: str
    name: str
    event_types: str = "*"
    delay: float = 0.05
    flaky: float = 0.0
    outage: Outage | None = None
    expressions: Mapping[str, str] = field(default_factory=dict)
    retry_preset: str | None = None
    options: Mapping[str, object] = field(default_factory=dict)
    age: timedelta = timedelta(days=150)
    loss: float = 0.0
    loss_last_week: float = 0.0

    @property
    def url_path(self) -> str:
        """The endpoint's URL path, by which the demo also recognises its subscription."""
        owner = "shop" if self.tenant == TENANT_WILDCARD else self.tenant[:_SHORT_ID_LENGTH]
        return f"/demo/{owner}/{self.name}"

    @property
    def tenant_name(self) -> str:
        """The customer's name."""
        return NAME_BY_TENANT[self.tenant]

    @property
    def has_history(self) -> bool:
        """Whether deliveries and counts are generated for it."""
        return not self.expressions and self.tenant != TENANT_WILDCARD

    @property
    def share_of_events(self) -> float:
        """The share of all events that it gets."""
        of_tenant = _EVENT_WEIGHT_BY_TENANT[self.tenant] / sum(_EVENT_WEIGHT_BY_TENANT.values())
        return of_tenant * sum(map(self.subscribes_to, EVENT_TYPES)) / len(EVENT_TYPES)

    def added_at(self, now: datetime) -> datetime:
        """Return when it was added, which is the start of its first counted day."""
        return round_down_to_period(now - self.age, DAY)

    def subscribes_to(self, event_type: str) -> bool:
        """Return whether the endpoint subscribes to an event type."""
        return fnmatch(event_type, self.event_types)

    def simulate_response(self, roll: float, attempt: int) -> SimulatedResponse:
        """Return the response outside an outage. ``roll``, from 0 to 1, acts as a random number."""
        if roll < self.flaky / attempt**3 and attempt < _FLAKY_SUCCEEDS_BY_ATTEMPT:
            return SimulatedResponse(503, b"the upstream is restarting\n")
        return SimulatedResponse(
            200, b'{"received": true}\n', self.delay * (0.5 + roll + 2 * roll**16)
        )


def evenly_spread_fractions() -> Iterator[float]:
    """Yield numbers from 0 to 1, evenly spread so that a flaky endpoint has no failure streaks."""
    return (n * _GOLDEN_RATIO_FRACTION % 1 for n in itertools.count())


FLAKY_ENDPOINT: Final = DemoEndpoint(
    "acme",
    "orders",
    flaky=0.15,
    options={"metadata": {"crm_account": "A-1001", "added_by": "u17"}},
    loss=0.002,
)
DOWN_ENDPOINT: Final = DemoEndpoint(
    "globex",
    "erp",
    outage=Outage(SimulatedResponse(503, b"the connector is not running\n"), timedelta(minutes=26)),
    options={"metadata": {"crm_account": "A-1002"}},
    loss=0.004,
    loss_last_week=0.12,
)
# Generated history has no probes, so it holds only the time before this endpoint counts as down.
BRIEF_OUTAGE: Final = Outage(SimulatedResponse(502, b"a deploy is under way\n"), DOWN_AFTER)
RETURNING_ENDPOINT: Final = DemoEndpoint(
    "1042", "tracking", outage=BRIEF_OUTAGE, retry_preset="three-days"
)
SLOW_ENDPOINT: Final = DemoEndpoint("1007", "warehouse", delay=1.2, loss=0.02)
_RECOVERED_ENDPOINT: Final = DemoEndpoint(
    "1019",
    "billing",
    outage=Outage(
        SimulatedResponse(502, b"no healthy upstream\n", 0.3),
        timedelta(hours=18),
        timedelta(hours=16.5),
    ),
    loss_last_week=0.06,
)
_LOW_TRAFFIC_NAMES: Final = """
    Alder Books, Birch Bikes, Brightwater, Cedar Clinic, Cobalt Tools, Copperleaf, Dunmore Hotels,
    Elmstead, Fernhill, Foxglove, Granite Gym, Harbor Tea, Heron Travel, Ironbark, Juniper Hotels,
    Kestrel Air, Larkspur, Linden Labs, Maple Motors, Marlow Freight, Nettle Foods, Northgate,
    Orchard Pay, Pinebrook, Quarry Coffee, Redwing, Sable Outdoor, Tidewater, Upland Farms,
    Vesper Wines, Willow Kids, Yarrow Health
""".split(",")  # noqa: SIM905 - a list would take a line for each
_LOW_TRAFFIC_TENANTS: Final = {
    str(1100 + 37 * n if n % 4 else uuid5(NAMESPACE_OID, name.strip())): name.strip()
    for n, name in enumerate(_LOW_TRAFFIC_NAMES)
}
_TENANT_WITHOUT_WEBHOOKS: Final = "pebble"
NAME_BY_TENANT: Final = {
    FLAKY_ENDPOINT.tenant: "Acme Tools",
    DOWN_ENDPOINT.tenant: "Globex",
    RETURNING_ENDPOINT.tenant: "Zephyr Cargo",
    SLOW_ENDPOINT.tenant: "Initech",
    _RECOVERED_ENDPOINT.tenant: "Oakline Dental",
    _TENANT_WITHOUT_WEBHOOKS: "Pebble Studio",
    **_LOW_TRAFFIC_TENANTS,
}
MAX_ENDPOINTS_BY_TENANT: Final = {
    FLAKY_ENDPOINT.tenant: 5,
    SLOW_ENDPOINT.tenant: 1,
    _TENANT_WITHOUT_WEBHOOKS: 0,
}
_GENERIC_ENDPOINT_NAMES: Final = ("orders", "accounting", "crm", "shop", "shipping")

ENDPOINTS: Final = (
    FLAKY_ENDPOINT,
    DOWN_ENDPOINT,
    RETURNING_ENDPOINT,
    SLOW_ENDPOINT,
    _RECOVERED_ENDPOINT,
    DemoEndpoint(TENANT_WILDCARD, "shop-crm", "fencepost.app.*"),
    DemoEndpoint(
        "acme",
        "billing",
        "invoice.*",
        expressions={"filter": "!has(payload.due_in_days) || payload.due_in_days < 14"},
        options={"customer_rate_limit_per_second": 5},
    ),
    DemoEndpoint(
        "acme",
        "zapier",
        "order.created",
        options={"managed": True, "metadata": {"app": "zapier"}},
        age=timedelta(days=45),
    ),
    DemoEndpoint(
        "globex",
        "billing",
        "invoice.*",
        expressions={
            "transform": '{"customer": event.tenant, "kind": event.type, "invoice": payload}'
        },
    ),
    *(
        DemoEndpoint(
            tenant,
            _GENERIC_ENDPOINT_NAMES[n % len(_GENERIC_ENDPOINT_NAMES)],
            delay=0.03 + 0.02 * (n % 7),
            age=timedelta(days=150 - 4 * n),
            loss=(0, 0.001, 0, 0.008)[n % 4],
        )
        for n, tenant in enumerate(_LOW_TRAFFIC_TENANTS)
    ),
)
TENANTS_WITH_PORTAL_LINKS: Final = (FLAKY_ENDPOINT.tenant, DOWN_ENDPOINT.tenant)
"""The tenants whose portals the demo links to."""

_EVENT_WEIGHT_BY_TENANT: Final = {
    FLAKY_ENDPOINT.tenant: 24,
    DOWN_ENDPOINT.tenant: 12,
    RETURNING_ENDPOINT.tenant: 3,
    SLOW_ENDPOINT.tenant: 3,
    _RECOVERED_ENDPOINT.tenant: 16,
} | {tenant: 1 + 4 / (n + 1) for n, tenant in enumerate(_LOW_TRAFFIC_TENANTS)}


@dataclass(frozen=True, slots=True)
class SampleShopEvent:
    """An event of the demo's shop."""

    tenant: str
    type: str
    order: str

    @classmethod
    def make_random(cls, time: datetime, tenant: str, random: Random) -> SampleShopEvent:
        """Invent an event. Order numbers follow the clock, so that no run repeats one."""
        order = int(time.timestamp() * 2) % 900_000 + 100_000
        return cls(tenant, random.choice(list(EVENT_TYPES)), str(order))

    @property
    def refs(self) -> dict[str, str]:
        """The event's references."""
        return {"order": self.order}

    @property
    def payload(self) -> dict[str, Any]:
        """The event's payload."""
        _, fields = EVENT_TYPES[self.type]
        return {"type": self.type, "customer": self.tenant, **self.refs, **fields}


def weighted_tenant_sequence() -> Iterator[str]:
    """Yield the tenant for each new event, evenly spread and in proportion to its weight."""
    names = list(_EVENT_WEIGHT_BY_TENANT)
    bounds = list(itertools.accumulate(_EVENT_WEIGHT_BY_TENANT.values()))
    for roll in evenly_spread_fractions():
        yield names[bisect(bounds, roll * bounds[-1])]

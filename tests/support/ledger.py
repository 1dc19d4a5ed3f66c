"""What was published, what people asked for, and what receivers got.

The simulation holds everything that the product says against this ledger. So it imports nothing of
the product and reads none of its tables: its few rules are the manual's promises.
"""

from __future__ import annotations

from bisect import insort
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from fnmatch import fnmatchcase

RETENTION = timedelta(days=7)
PAUSE_AFTER = timedelta(days=5)
MINUTE = timedelta(minutes=1)
FILTER = "payload.total > 100"


class UntrueError(AssertionError):
    """The product said or did something that the ledger contradicts."""

    def __init__(self, rule, details):
        super().__init__(f"{rule}: {details}")
        self.rule = rule


def require(condition, rule, details):
    if not condition:
        raise UntrueError(rule, details)


@dataclass(eq=False)
class Event:
    id: str
    type: str
    tenant: str | None
    at: datetime
    total: int | None = None  # without one, the filter cannot be evaluated
    is_addressed: bool = False  # a test or a notice, which passes event types and filters
    is_test: bool = False
    is_erased: bool = False


@dataclass(eq=False)
class Owed:
    """An event that was meant for an endpoint.

    Attributes:
        state: waiting, arrived, dead, discarded, passed_by or filtered.
        queued_at: when workers first ran after it was published.
        is_due: it must be sent as soon as nothing holds it back.
        is_closed: somebody has given up on it, although it was erased or had passed by.
            None if the ledger cannot know.
    """

    event: Event
    state: str
    since: datetime
    changed_at: datetime
    attempts: int = 0
    queued_at: datetime | None = None
    failed_at: datetime | None = None
    was_sent: bool = False
    was_replayed: bool = False
    is_due: bool = True
    is_closed: bool | None = False

    @property
    def is_erased(self):
        return self.event.is_erased and self.state in {"waiting", "dead"}


@dataclass
class Stop:
    """A pause, or a time in which an endpoint is off. ``cause`` is who or what stopped it."""

    state: str
    cause: str
    at: datetime
    until: datetime | None = None
    heard: Counter = field(default_factory=Counter)  # how often each channel told of it


@dataclass(eq=False)
class Endpoint:
    id: str
    name: str
    tenant: str | None
    kind: str  # plain, ordered, limited or filtered
    max_attempts: int
    off_when_gone: bool
    types: str = "*"
    has_filter: bool = False
    removed_at: datetime | None = None
    resumed_at: datetime | None = None
    stops: list[Stop] = field(default_factory=list)
    owed: dict[str, Owed] = field(default_factory=dict)
    tests: dict[str, Owed] = field(default_factory=dict)
    failures: list[datetime] = field(default_factory=list)
    successes: list[datetime] = field(default_factory=list)
    filter_failures: list[datetime] = field(default_factory=list)
    given_up: list[tuple[datetime, str, str]] = field(default_factory=list)  # when, how, by whom
    taken_back: list[tuple[datetime, str, datetime]] = field(default_factory=list)  # and when
    snapshots: list[tuple[datetime, Counter]] = field(default_factory=list)

    @property
    def stop(self):
        return self.stops[-1] if self.stops and self.stops[-1].until is None else None

    @property
    def state(self):
        if self.removed_at:
            return "removed"
        return self.stop.state if self.stop else "active"

    @property
    def customer(self):
        return None if self.tenant == "*" else self.tenant

    @property
    def failure_streak(self):
        """The failures since the last success."""
        return [at for at in self.failures if not self.successes or at > self.successes[-1]]

    def takes(self, event):
        is_ours = self.tenant in {event.tenant, "*"}
        return is_ours and not event.is_addressed and fnmatchcase(event.type, self.types)

    def filters_out(self, event):
        return self.has_filter and event.total is not None and event.total <= 100


class Ledger:
    def __init__(self, now):
        self._now = now
        self.events = {}
        self.endpoints = []
        self.paused_tenants = set()
        self.removed_tenants = set()
        self.notices = []  # as the operator's pager got them, each with its time
        self.alerts = []
        self.mail = defaultdict(list)  # by tenant; None has the operator's

    @property
    def now(self):
        return self._now()

    def endpoint(self, id_):
        return next(each for each in self.endpoints if each.id == id_)

    def of_tenant(self, tenant):
        return [each for each in self.endpoints if each.tenant == tenant and not each.removed_at]

    def is_held(self, endpoint):
        return endpoint.state in {"paused", "off"} or endpoint.tenant in self.paused_tenants

    # Where each event is

    def place(self, endpoint, owed):
        if owed.is_erased:
            return "erased"
        return "held" if owed.state == "waiting" and self.is_held(endpoint) else owed.state

    def at(self, endpoint, *places):
        return [owed for owed in endpoint.owed.values() if self.place(endpoint, owed) in places]

    def passed_by(self, endpoint, since):
        return [owed for owed in self.at(endpoint, "passed_by") if owed.since >= since]

    def to_fetch(self, endpoint, since):
        passed = [owed for owed in self.passed_by(endpoint, since) if endpoint.takes(owed.event)]
        return [owed for owed in passed if not (owed.is_closed or owed.event.is_erased)]

    def is_awaited(self, event):
        entries = [each.owed.get(event.id) for each in self.endpoints]
        return any(owed and owed.state == "waiting" for owed in entries)

    def late(self, endpoint):
        """The waiting events that are not simply on their first way."""
        return [
            owed
            for owed in self.at(endpoint, "waiting")
            if owed.failed_at
            or owed.was_replayed
            or self.now - (owed.queued_at or self.now) > MINUTE
        ]

    # What was published

    def publish(self, event):
        self.events[event.id] = event
        for endpoint in self.endpoints:
            if endpoint.removed_at or not endpoint.takes(event):
                continue
            if endpoint.state == "off":
                self.owe(endpoint, event, "passed_by")
            elif not endpoint.filters_out(event):
                self.owe(endpoint, event)

    def owe(self, endpoint, event, state="waiting"):
        self.events[event.id] = event
        if (earlier := endpoint.owed.get(event.id)) and earlier.is_closed:
            self._take_back(endpoint, earlier, "passed_by")
        owed = Owed(event, state, self.now, self.now)
        (endpoint.tests if event.is_test else endpoint.owed)[event.id] = owed
        return owed

    def see_workers_run(self):
        for endpoint in self.endpoints:
            for owed in endpoint.owed.values():
                owed.queued_at = owed.queued_at or self.now

    def expire(self, event):
        """Retention has deleted an event."""
        require(self.now - event.at >= RETENTION, "retention keeps young events", event)
        del self.events[event.id]
        for endpoint in self.endpoints:
            endpoint.tests.pop(event.id, None)
            if (owed := endpoint.owed.pop(event.id, None)) is None:
                continue
            is_open = owed.state in {"waiting", "dead"} and owed.is_closed is False
            require(not is_open, "retention keeps what is unfinished", owed)
            if owed.state == "passed_by" and not owed.is_closed:
                endpoint.given_up.append((owed.since, "expired", "retention"))

    # What people asked for

    def stop(self, endpoint, state, cause):
        if endpoint.state in {state, "removed"}:
            return
        if endpoint.stop:
            endpoint.stop.until = self.now
        endpoint.stops.append(Stop(state, cause, self.now))

    def resume(self, endpoint):
        if endpoint.stop:
            endpoint.stop.until = endpoint.resumed_at = self.now

    def resume_tenant(self, tenant):
        self.paused_tenants.remove(tenant)
        for endpoint in self.of_tenant(tenant):
            endpoint.resumed_at = self.now
        self._end_what_waits_for_removed()

    def remove(self, endpoint):
        self.resume(endpoint)
        endpoint.removed_at = self.now
        self._end_what_waits_for_removed()

    def _end_what_waits_for_removed(self):
        for endpoint in self.endpoints:
            if not endpoint.removed_at or self.is_held(endpoint):
                continue
            for owed in [*endpoint.owed.values(), *endpoint.tests.values()]:
                if owed.state == "waiting":
                    self._move(owed, "dead")

    def send_again(self, endpoint, entries):
        for owed in entries:
            if owed.state == "passed_by":
                self.owe(endpoint, owed.event).was_replayed = True
                continue
            if owed.state == "discarded":
                self._take_back(endpoint, owed, "discarded")
            if owed.state != "waiting":
                owed.attempts = 0
                owed.was_replayed = True
            owed.is_due = True
            self._move(owed, "waiting")

    def give_up(self, endpoint, entries, by):
        for owed in entries:
            if owed.is_erased or owed.state == "passed_by":
                owed.is_closed = True
                how = "erased" if owed.is_erased else "passed_by"
            else:
                how = "discarded"
                self._move(owed, "discarded")
            owed.changed_at = self.now
            endpoint.given_up.append((self.now, how, by))

    def _take_back(self, endpoint, owed, how):
        """An event that was given up is sent after all."""
        endpoint.taken_back.append((owed.changed_at, how, self.now))

    def _move(self, owed, state):
        owed.state = state
        owed.changed_at = self.now

    # What receivers got

    def see_request(self, endpoint, event_id):
        owed = endpoint.owed.get(event_id) or endpoint.tests.get(event_id)
        rule = "only what waits is sent"
        require(owed and owed.state == "waiting", rule, f"{endpoint.name} got {owed or event_id}")
        require(not owed.is_erased, rule, f"{endpoint.name} got the erased {owed}")
        may_send = not self.is_held(endpoint)
        if owed.event.is_test:
            may_send = endpoint.tenant not in self.paused_tenants
        require(may_send, "a pause holds", f"{endpoint.name} got {owed}")
        owed.was_sent = True

    def see_answer(self, endpoint, event_id, status):
        """The sender has got an answer. ``status`` is None for a timeout."""
        if test := endpoint.tests.get(event_id):
            self._move(test, "arrived" if status == 200 else "dead")
            return
        owed = endpoint.owed[event_id]
        owed.attempts += 1
        owed.is_due = False
        if status == 200:
            endpoint.successes.append(self.now)
            self._move(owed, "arrived")
            return
        is_final = status in {404, 410, 422} or owed.attempts >= endpoint.max_attempts
        self._fail(endpoint, owed, "dead" if is_final else "waiting", self.now)
        if status == 410 and endpoint.state == "active":
            self.stop(endpoint, "off" if endpoint.off_when_gone else "paused", "gone")

    def _fail(self, endpoint, owed, state, at):
        insort(endpoint.failures, at)
        owed.failed_at = at
        self._move(owed, state)

    def apply_filter(self, endpoint, read_end):
        """A filter is applied just before an event's first attempt, which no receiver sees.

        So the product is asked when that was. If it was never, the event stays due.
        """
        for owed in self.at(endpoint, "waiting", "held") if endpoint.has_filter else ():
            event = owed.event
            is_refused = event.total is None or endpoint.filters_out(event)
            if owed.was_sent or event.is_addressed or not is_refused:
                continue
            if not (at := read_end(event)):
                continue
            if event.total is None:
                self._fail(endpoint, owed, "dead", at)
                endpoint.filter_failures.append(at)
            else:
                self._move(owed, "filtered")

    def see_automatic_pause(self, endpoint):
        """Only the product knows the moment of a pause for failing, but it must be deserved."""
        if endpoint.state != "active":
            return
        streak = [at for at in endpoint.failure_streak if at >= (endpoint.resumed_at or at)]
        since = min(streak, default=self.now)
        require(
            streak and streak[-1] - since >= PAUSE_AFTER,
            "only five days without a success pause an endpoint",
            f"{endpoint.name} has failed since {since}",
        )
        self.stop(endpoint, "paused", "failing")

    def check_that_nothing_is_held_up(self):
        """Workers have done all that they can."""
        for endpoint in self.endpoints:
            due = [] if endpoint.tenant in self.paused_tenants else [*endpoint.tests.values()]
            waiting = self.at(endpoint, "waiting")
            is_blocked = endpoint.kind == "ordered" and any(
                owed.state == "waiting" and not owed.is_due and owed.is_closed is not True
                for owed in endpoint.owed.values()
            )
            due += [] if is_blocked else [owed for owed in waiting if owed.is_due]
            due = [owed for owed in due if owed.state == "waiting" and not owed.is_erased]
            require(not due, "what is due is sent", f"{endpoint.name} lacks {due[:2]}")

"""The simulation's reference model: published events, user actions and received requests.

The simulation checks all that the product reports against this ledger. So it imports nothing of
the product and reads none of its tables: its few rules are the manual's promises.
"""

from bisect import insort
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from fnmatch import fnmatchcase
from itertools import count, pairwise
from typing import NamedTuple

RETENTION = timedelta(days=7)
PAUSE_AFTER = timedelta(days=5)
THREE_DAYS = timedelta(days=3)
DAY = timedelta(days=1)
HOUR = timedelta(hours=1)
MINUTE = timedelta(minutes=1)
SECOND = timedelta(seconds=1)
NO_TIME = timedelta(0)
JOB_DELAY = 5 * SECOND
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
    is_discarded: bool = False  # a discard of unsent events covers it
    number: int = field(default_factory=count().__next__)  # in the order of publishing

    def matches(self, types):
        return not self.is_addressed and fnmatchcase(self.type, types)


@dataclass(eq=False)
class GivenUp:
    """That an event will not arrive. ``how`` is discarded, erased, passed_by or expired."""

    at: datetime
    how: str
    died_at: datetime | None = None
    owed: Owed | None = None
    taken_back_at: datetime | None = None


class Snapshot(NamedTuple):
    """What an endpoint lacked at one time. ``unsent`` has copies of entries, with places."""

    at: datetime
    places: Counter
    unsent: list[tuple[Owed, Counter]]


@dataclass(eq=False)
class Owed:
    """An event that was meant for an endpoint.

    Attributes:
        state: waiting, arrived, dead, discarded, passed_by or filtered.
        queued_at: when workers first ran after it was published.
        died_at: when it became a dead letter, unless it has been replayed since.
        earlier_ends: each state from which it was sent again, and since when it had been in it.
        is_due: it must be sent as soon as nothing holds it back.
        follows_by: when it is due at the latest, after good news of its endpoint.
        is_closed: somebody has given up on it, although it was erased or had passed by.
            None if the ledger cannot know.
        skips_probes: it was asked for, or its answer was lost, so it may go to a down endpoint.
        least_age: how much of its three days has surely run: its wait for a down endpoint.
        most_age: how much may have run. The two differ, because retry delays are random.
    """

    event: Event
    state: str
    since: datetime
    changed_at: datetime
    attempts: int = 0
    times_asked: int = 0  # to send it again
    queued_at: datetime | None = None
    failures: list[datetime] = field(default_factory=list)
    died_at: datetime | None = None
    earlier_ends: tuple[tuple[str, datetime], ...] = ()
    given_up: GivenUp | None = None
    was_sent: bool = False
    was_replayed: bool = False
    was_backfilled: bool = False
    is_still_missed: bool = False  # its backfill was stopped, so the next one sends it
    is_due: bool = True
    follows_by: datetime | None = None
    is_closed: bool | None = False
    skips_probes: bool = False
    least_age: timedelta = NO_TIME
    most_age: timedelta = NO_TIME

    @property
    def failed_at(self):
        return max(self.failures, default=None)

    @property
    def retry_by(self):
        """When it is due at the latest, under ``three-days``."""
        if not self.attempts:
            return self.changed_at
        return self.failed_at + min(15 * 2 ** (self.attempts - 1), 12 * 3600) * SECOND

    @property
    def may_be_out_of_time(self):
        return self.most_age > THREE_DAYS - MINUTE

    @property
    def is_out_of_time(self):
        return self.least_age > THREE_DAYS + MINUTE

    @property
    def is_wrong(self):
        return self.event.is_discarded and (self.state == "discarded" or bool(self.is_closed))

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
class Hold:
    id: str
    types: str
    reason: str
    by: str
    at: datetime
    until: datetime | None = None


@dataclass
class RetryableFailure:
    at: datetime
    is_first: bool  # of its event


@dataclass(eq=False)
class Outage:
    """The time in which an endpoint is down."""

    since: datetime
    is_known: bool = False  # the workers have noticed it
    probed_at: datetime | None = None


@dataclass(eq=False)
class Endpoint:
    id: str
    name: str
    tenant: str | None
    kind: str  # plain, ordered, limited or filtered
    max_attempts: int | None  # None under three-days
    off_when_gone: bool
    types: str = "*"
    wants_notices: bool = False
    has_filter: bool = False
    removed_at: datetime | None = None
    resumed_at: datetime | None = None
    excused_at: datetime | None = None  # all that had failed was discarded as wrong
    stops: list[Stop] = field(default_factory=list)
    owed: dict[str, Owed] = field(default_factory=dict)
    tests: dict[str, Owed] = field(default_factory=dict)
    failures: list[datetime] = field(default_factory=list)
    sure_failures: list[datetime] = field(default_factory=list)  # that are not an event's own
    successes: list[datetime] = field(default_factory=list)
    accepted_at: datetime | None = None  # the last success but for tests and notices
    own_failure_at: datetime | None = None  # the last that may have been its event's own
    deaths: list[datetime] = field(default_factory=list)  # that it caused, but not of notices
    retryable: list[RetryableFailure] = field(default_factory=list)
    outage: Outage | None = None
    filter_failures: list[datetime] = field(default_factory=list)
    given_up: list[GivenUp] = field(default_factory=list)
    snapshots: list[Snapshot] = field(default_factory=list)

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
        """The failures since the last success that count against it."""
        ends = [each for each in [*self.successes[-1:], self.excused_at] if each]
        return [at for at in self.failures if all(at > end for end in ends)]

    @property
    def deserves_pause(self):
        streak = [at for at in self.failure_streak if at >= (self.resumed_at or at)]
        counted = (min(later - earlier, DAY) for earlier, later in pairwise(streak))
        return self.state == "active" and sum(counted, NO_TIME) >= PAUSE_AFTER

    def takes(self, event):
        return self.tenant in {event.tenant, "*"} and event.matches(self.types)

    def has_only_failed_since(self, at):
        """Whether it has had no success, resume or excuse since."""
        ends = [*self.successes[-1:], self.resumed_at, self.excused_at]
        return all(each < at for each in ends if each)

    def may_be_bad(self, owed):
        """Whether the endpoint has accepted another event since this one began to fail."""
        if self.kind == "ordered":
            return False
        return bool(owed.failures and self.accepted_at) and owed.failures[0] <= self.accepted_at

    @property
    def has_bad_events(self):
        return bool(self.own_failure_at) and self.own_failure_at >= self.successes[-1]

    def filters_out(self, event):
        return self.has_filter and event.total is not None and event.total <= 100


class Ledger:
    def __init__(self, now):
        self._now = now
        self._aged_at = now()
        self.events = {}
        self.endpoints = []
        self.holds = []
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

    @property
    def standing_holds(self):
        return [hold for hold in self.holds if not hold.until]

    def holds_on(self, event):
        return [hold for hold in self.standing_holds if event.matches(hold.types)]

    def was_hold_in_the_way(self, endpoint):
        """Whether a hold has put off the retry of the endpoint's last failure."""
        return any(
            not hold.until or hold.until > owed.failed_at
            for owed in endpoint.owed.values()
            if owed.state == "waiting" and owed.failed_at == endpoint.failures[-1]
            for hold in self.holds
            if owed.event.matches(hold.types)
        )

    def _failed_events(self, endpoint):
        streak = set(endpoint.failure_streak)
        failed = [owed for owed in endpoint.owed.values() if owed.failed_at in streak]
        return [owed for owed in failed if not owed.event.is_addressed]

    def is_excused(self, endpoint):
        """Whether all that has failed since its last success is on hold or discarded as wrong."""
        failed = self._failed_events(endpoint)
        if not any(owed.failed_at == endpoint.failures[-1] for owed in failed):
            return False  # nothing has failed, or last a notice, which is never on hold
        return all(owed.is_wrong or self.holds_on(owed.event) for owed in failed)

    def is_probed(self, endpoint):
        """Whether the endpoint is down, and the workers have had the time to notice."""
        outage = endpoint.outage
        if not outage or endpoint.removed_at or self.is_held(endpoint):
            return False
        return outage.is_known and endpoint.has_only_failed_since(outage.since)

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
        passed = [owed for owed in passed if not owed.event.is_discarded]
        return [owed for owed in passed if not (owed.is_closed or owed.event.is_erased)]

    def is_awaited(self, event):
        entries = [each.owed.get(event.id) for each in self.endpoints]
        return any(owed and owed.state == "waiting" for owed in entries)

    def unsent(self, *states):
        """Each endpoint with each of its events in these states, also the erased ones."""
        return [
            (endpoint, owed)
            for endpoint in self.endpoints
            for owed in endpoint.owed.values()
            if owed.state in states
        ]

    def on_hold(self, endpoint):
        waiting = [owed for owed in endpoint.owed.values() if owed.state == "waiting"]
        return [owed for owed in waiting if self.holds_on(owed.event) and not owed.is_closed]

    def stays_deferred(self, endpoint, owed):
        """Whether the event would still wait after a press of **Send**."""
        is_untried = owed.state == "waiting" and not (owed.was_sent or owed.was_replayed)
        return bool(self.holds_on(owed.event)) or (is_untried and self.is_probed(endpoint))

    def late(self, endpoint):
        """Return the waiting events that have failed, or were replayed, deferred or delayed."""
        return [
            owed
            for owed in self.at(endpoint, "waiting")
            if owed.failed_at
            or owed.was_replayed
            or (owed.queued_at and self.stays_deferred(endpoint, owed))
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
            earlier.given_up.taken_back_at = self.now
        owed = Owed(event, state, self.now, self.now)
        (endpoint.tests if event.is_test else endpoint.owed)[event.id] = owed
        return owed

    def see_workers_run(self):
        for endpoint in self.endpoints:
            for owed in endpoint.owed.values():
                if owed.state == "discarded" and not owed.queued_at:
                    self._discard_at_fan_out(owed)
                owed.queued_at = owed.queued_at or self.now
                if owed.state == "waiting" and not endpoint.max_attempts:
                    self._age(endpoint, owed)
        self._aged_at = self.now

    def _discard_at_fan_out(self, owed):
        """An event in the outbox is discarded by the workers, later than it was asked for."""
        owed.changed_at = owed.died_at = owed.given_up.at = owed.given_up.died_at = self.now

    def _age(self, endpoint, owed):
        """A pause or a hold stops the three days, from when the event is due."""
        start = max(self._aged_at, owed.since)
        if self.is_held(endpoint) or self.holds_on(owed.event):
            owed.most_age += max(min(self.now, owed.retry_by) - start, NO_TIME)
        else:
            owed.most_age += self.now - start
            if self.is_probed(endpoint) and not owed.skips_probes:
                owed.least_age += self.now - start
        owed.is_due |= self.now > owed.retry_by + JOB_DELAY
        owed.is_due |= self.now > (owed.follows_by or self.now)

    def see_jobs_run(self, is_said_down):
        """The workers have learnt which endpoints are down, and which are back.

        Bad events make an endpoint down later or never, so then the product is asked.
        """
        for endpoint in self.endpoints:
            if not (outage := endpoint.outage):
                continue
            if endpoint.has_only_failed_since(outage.since) and not self.is_held(endpoint):
                outage.is_known |= not endpoint.has_bad_events or is_said_down(endpoint)
                continue
            endpoint.outage = None
            if outage.is_known and any(at > outage.since for at in endpoint.successes):
                waiting = self.at(endpoint, "waiting")
                self._call(owed for owed in waiting if not self.holds_on(owed.event))

    def _call(self, entries):
        for owed in entries:
            owed.follows_by = owed.follows_by or self.now + 2 * MINUTE

    def _call_what_failed_twice(self, endpoint):
        streak = set(endpoint.failure_streak)
        waiting = [owed for owed in self.at(endpoint, "waiting") if owed.attempts > 1]
        self._call(owed for owed in waiting if owed.failures[-2] in streak)

    def unsendable(self):
        """Each endpoint with each of its events that can never be sent, and is not closed yet."""
        return [
            (endpoint, owed)
            for endpoint, owed in self.unsent("waiting", "dead")
            if (endpoint.removed_at or owed.is_erased) and not owed.is_closed
        ]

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
                endpoint.given_up.append(GivenUp(owed.since, "expired"))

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

    def backfill(self, endpoint, event):
        owed = self.owe(endpoint, event)
        owed.was_replayed = owed.was_backfilled = owed.skips_probes = True

    def stop_replayed(self, owed):
        self._move(owed, "dead")
        owed.is_still_missed = owed.was_backfilled and not (owed.was_sent and owed.times_asked)

    def send_again(self, owed):
        if owed.state == "discarded":
            owed.given_up.taken_back_at = self.now
        if owed.state != "waiting":
            owed.attempts = 0
            owed.least_age = owed.most_age = NO_TIME
            owed.was_replayed = True
        owed.skips_probes |= owed.was_sent or owed.was_replayed
        owed.is_due = True
        owed.times_asked += 1
        self._move(owed, "waiting")

    def give_up(self, endpoint, entries):
        for owed in entries:
            if owed.is_erased or owed.state == "passed_by":
                owed.is_closed = True
                how = "erased" if owed.is_erased else "passed_by"
            else:
                how = "discarded"
                self._move(owed, "discarded")
            owed.changed_at = self.now
            owed.given_up = GivenUp(self.now, how, owed.died_at, owed)
            endpoint.given_up.append(owed.given_up)

    def withdraw_failures_of_wrong_events(self):
        for endpoint in self.endpoints:
            failed = self._failed_events(endpoint)
            if failed and all(owed.is_wrong for owed in failed):
                endpoint.excused_at = self.now

    def _move(self, owed, state):
        if state == "waiting" and (owed.died_at or owed.state == "arrived"):
            owed.earlier_ends += ((owed.state, owed.died_at or owed.changed_at),)
        owed.state, owed.is_still_missed = state, False
        owed.changed_at = self.now
        owed.died_at = (owed.died_at or self.now) if state in {"dead", "discarded"} else None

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
        require(not self.holds_on(owed.event), "a hold holds", f"{endpoint.name} got {owed}")
        if not owed.event.is_test:
            self._check_order(endpoint, owed)
            self._check_probe(endpoint, owed)
        owed.was_sent = owed.skips_probes = True

    def _check_order(self, endpoint, owed):
        if endpoint.kind != "ordered" or owed.was_replayed:
            return
        held = [each for each in self.on_hold(endpoint) if not each.was_replayed]
        passed = [each for each in held if each.since < owed.since and not each.is_erased]
        require(not passed, "order holds behind a held event", f"{endpoint.name} got {owed}")

    def _check_probe(self, endpoint, owed):
        if not self.is_probed(endpoint) or owed.skips_probes or owed.may_be_out_of_time:
            return
        outage = endpoint.outage
        if outage.probed_at:
            is_time = self.now - outage.probed_at > MINUTE - JOB_DELAY
            require(is_time, "a down endpoint gets one probe a minute", f"{endpoint.name}: {owed}")
        outage.probed_at = self.now

    def see_answer(self, endpoint, event_id, status):
        """The sender has got an answer. ``status`` is None for a timeout."""
        if test := endpoint.tests.get(event_id):
            self._move(test, "arrived" if status == 200 else "dead")
            if status == 200:
                endpoint.retryable.clear()
            return
        owed = endpoint.owed[event_id]
        owed.attempts += 1
        owed.is_due = owed.skips_probes = False
        owed.follows_by = None
        if status == 200:
            self._move(owed, "arrived")
            self._call_what_failed_twice(endpoint)
            endpoint.successes.append(self.now)
            if not owed.event.is_addressed:
                endpoint.accepted_at = self.now
            return
        is_rejected = status in {410, 422}
        if is_rejected:
            endpoint.retryable.clear()
        elif not endpoint.max_attempts and endpoint.kind != "ordered":
            self._see_retryable_failure(endpoint, owed)
        is_final = is_rejected or owed.attempts == endpoint.max_attempts or owed.is_out_of_time
        if status != 410 and endpoint.may_be_bad(owed):
            endpoint.own_failure_at = self.now
        else:
            endpoint.sure_failures.append(self.now)
        self._fail(endpoint, owed, "dead" if is_final else "waiting", self.now)
        if status == 410 and endpoint.state == "active":
            self.stop(endpoint, "off" if endpoint.off_when_gone else "paused", "gone")

    def _see_retryable_failure(self, endpoint, owed):
        endpoint.retryable.append(RetryableFailure(self.now, owed.attempts == 1))
        run = [each for each in endpoint.retryable if endpoint.has_only_failed_since(each.at)]
        is_wide = sum(each.is_first for each in run) >= 3 or len(run) >= 50
        if is_wide and self.now - (since := run[0].at) >= MINUTE:
            endpoint.outage = endpoint.outage or Outage(since)

    def see_last_requests(self, endpoint, since, read_end):
        """Where random delays decide whether a failed request was the last, ask the product."""
        for owed in self.at(endpoint, "waiting", "held"):
            has_just_failed = owed.failed_at and owed.failed_at >= since
            if has_just_failed and owed.may_be_out_of_time and read_end(owed.event):
                self._move(owed, "dead")
                owed.died_at = owed.failed_at
                endpoint.deaths.append(owed.failed_at)

    def _fail(self, endpoint, owed, state, at):
        insort(endpoint.failures, at)
        owed.failures.append(at)
        if state == "dead" and not owed.event.is_addressed:
            endpoint.deaths.append(at)
        self._move(owed, state)
        owed.died_at = owed.died_at and at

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
                endpoint.sure_failures.append(at)
            else:
                self._move(owed, "filtered")

    def see_automatic_pause(self, endpoint):
        """Only the product knows the moment of a pause for failing, but it must be deserved."""
        if endpoint.state != "active":
            return
        require(
            endpoint.deserves_pause,
            "only five days without a success pause an endpoint",
            f"{endpoint.name} has failed since {endpoint.failure_streak[:1]}",
        )
        self.stop(endpoint, "paused", "failing")

    def check_that_nothing_is_held_up(self, awaits_replay):
        """Check that no due event is left unsent once the workers are idle."""
        for endpoint in self.endpoints:
            due = [] if endpoint.tenant in self.paused_tenants else [*endpoint.tests.values()]
            if self.is_probed(endpoint):
                self._check_that_it_is_probed(endpoint)
            elif not awaits_replay(endpoint):
                due += self._due(endpoint)
            due = [owed for owed in due if owed.state == "waiting" and not owed.is_erased]
            require(not due, "what is due is sent", f"{endpoint.name} lacks {due[:2]}")

    def _due(self, endpoint):
        held = self.on_hold(endpoint)
        due = [owed for owed in self.at(endpoint, "waiting") if owed.is_due and owed not in held]
        if endpoint.kind != "ordered":
            return due
        ahead = [owed for owed in due if all(owed.since < each.event.at for each in held)]
        return [] if self._awaits_retry(endpoint) else ahead

    def _awaits_retry(self, endpoint):
        return any(
            owed.state == "waiting" and not owed.is_due and owed.is_closed is not True
            for owed in endpoint.owed.values()
        )

    def could_send(self, endpoint, promises):
        """Return those of a replay's promises that no pause, hold or order keeps back."""
        if self.is_held(endpoint):
            return []
        free = [each for each in promises if not self.holds_on(each.event)]
        is_blocked = free != promises or self.on_hold(endpoint) or self._awaits_retry(endpoint)
        return [] if endpoint.kind == "ordered" and is_blocked else free

    def _check_that_it_is_probed(self, endpoint):
        for owed in self._due(endpoint):
            details = f"{endpoint.name} lacks {owed}"
            require(not owed.is_out_of_time, "three days end with a last request", details)
            is_recent = self.now - endpoint.failures[-1] < MINUTE + 2 * JOB_DELAY
            require(is_recent, "a down endpoint is probed", details)

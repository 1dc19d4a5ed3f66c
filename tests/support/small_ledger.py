"""What happened in a small installation: what people did, and what receivers and mailboxes got.

It is read once the history is over and every retry has ended. So an event that has not arrived
was given up. Times are seconds since the history began. Nothing of the product is imported.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import cached_property
from itertools import pairwise
from math import inf

MINUTE = 60
HOUR = 3600
DAY = 86400
ABOUT_THE_ENDPOINT = (301, 302, 303, 307, 308, 401, 403, 404, 405)
"""The statuses that the guides' settings retry."""
WRONG_TYPE = "invoice.corrected"
"""The type that a bad deploy gets wrong, and that the operator holds."""
APPLICATION = "application"
"""The name of the endpoint that listens to ``fencepost.app.*``."""
CARD = "4242424242424242"
"""What every payload holds."""


def format_time(at):
    minutes, seconds = divmod(int(at), 60)
    return f"day {minutes // 1440} {minutes // 60 % 24:02}:{minutes % 60:02}:{seconds:02}"


@dataclass
class Span:
    since: float
    until: float = inf


def overlaps(spans, since, until=None):
    """Whether one of the spans has a moment of this period, or this one moment."""
    return any(each.since <= (until or since) and since <= each.until for each in spans)


@dataclass(eq=False)
class Trouble:
    """Something that a history has injected. Each failed request has one."""

    words: str
    error: str = "connect"  # of the requests that it leaves without an answer


@dataclass(eq=False)
class Request:
    at: float
    delivery: Delivery
    status: int | None  # None if no answer came
    retry_after: float = 0
    trouble: Trouble | None = None

    @property
    def is_success(self):
        return self.status == 200

    @property
    def is_first(self):
        return self is self.delivery.requests[0]

    @cached_property
    def follows_an_acceptance(self):
        """Whether it is a further failure of an event, since whose first another was accepted."""
        is_rest = self.status == 429 and self.retry_after
        if self.is_success or self.is_first or is_rest:
            return False
        since = self.delivery.requests[0].at
        return any(since <= each.at <= self.at for each in self.delivery.endpoint.acceptances)

    def __str__(self):
        asks = f", retry after {self.retry_after} s" if self.retry_after else ""
        return f"{self.delivery} gets {self.status or self.trouble.error}{asks}"


@dataclass(eq=False)
class Delivery:
    """An event for one endpoint.

    Attributes:
        published_at: for an event of Fencepost's own, when it first came.
        replays: when somebody had it sent again.
    """

    event_id: str
    endpoint: Endpoint
    type: str
    published_at: float
    requests: list[Request] = field(default_factory=list)
    replays: list[float] = field(default_factory=list)
    discards: list[float] = field(default_factory=list)
    body: bytes = b""

    @property
    def discarded_at(self):
        return min(self.discards, default=inf)

    @property
    def rounds(self):
        """Return what came before its first replay, and each replay, as deliveries of their own."""
        return [
            replace(
                self,
                published_at=since,
                discards=[at for at in self.discards if since <= at < until],
                requests=[each for each in self.requests if since <= each.at < until],
            )
            for since, until in pairwise([self.published_at, *self.replays, inf])
        ]

    @property
    def is_notice(self):
        return self.type.startswith("fencepost.")

    @property
    def has_arrived(self):
        return any(each.is_success for each in self.requests)

    def requests_until(self, at):
        return [each for each in self.requests if each.at <= at]

    def __str__(self):
        return f"{self.type} {self.endpoint.deliveries.index(self) + 1} of {self.endpoint.name}"


@dataclass(eq=False)
class Endpoint:
    """A subscription.

    Attributes:
        is_ordered: it asks for five attempts, whereas the others have ``three-days``.
        requests: all but tests.
        repairs: when it passed a test, or got a new URL or credential.
        bans: when the workers' settings forbade its URL.
        erased_at: when its tenant was removed.
        discards_at_removal: whether what waits for it is then discarded, and not given up.
    """

    id: str
    name: str
    tenant: str | None
    is_ordered: bool
    event_types: list[str]
    is_off: bool = False
    removed_at: float = inf
    erased_at: float = inf
    discards_at_removal: bool = False
    deliveries: list[Delivery] = field(default_factory=list)
    requests: list[Request] = field(default_factory=list)
    repairs: list[float] = field(default_factory=list)
    pauses: list[Span] = field(default_factory=list)
    automatic_pauses: list[float] = field(default_factory=list)
    bans: list[Span] = field(default_factory=list)

    @property
    def acceptances(self):
        return [each for each in self.requests if each.is_success and not each.delivery.is_notice]

    @property
    def successes(self):
        return [each.at for each in self.requests if each.is_success]

    def streak(self, at):
        """Return the failures since the last success, as they stood at that time."""
        since = max((each for each in self.successes if each <= at), default=-inf)
        return [each for each in self.requests if since <= each.at <= at and not each.is_success]

    def own_streak(self, at):
        """The same, without those that may be their event's own."""
        return [each for each in self.streak(at) if not each.follows_an_acceptance]


@dataclass
class Mail:
    """One item of a message. The operator's have no tenant."""

    at: float
    tenant: str | None
    title: str
    text: str

    def __str__(self):
        return f"{self.tenant or 'the operator'} is mailed “{self.title}. {self.text}”"


@dataclass
class Incident:
    endpoint: Endpoint
    span: Span  # until its recovery
    summary: str
    account: dict[str, int]


@dataclass
class Look:
    """What the API showed at one time."""

    at: float
    health: dict[Endpoint, str]
    incidents: list[Incident]
    event_ids: set[str]
    subscriptions: list[dict[str, object]]
    with_dead_letters: set[str]  # subscriptions' ids


@dataclass
class Count:
    """What was said of some days' deliveries, for an endpoint, a tenant or, with None, all."""

    at: float
    source: str
    of: Endpoint | str | None
    days: Sequence[int]
    figures: dict[str, float | None]


@dataclass
class Change:
    """An endpoint was added, changed or removed. ``actor`` is a pattern."""

    at: float
    endpoint: Endpoint
    verb: str
    actor: str
    fields: dict[str, object]


@dataclass
class Pace:
    """The lower of an endpoint's limits, while a backlog was sent."""

    endpoint: Endpoint
    span: Span
    rate: float = inf
    in_flight: float = inf


@dataclass
class SmallLedger:
    retention: float
    dead_letter_retention: float
    began_at: datetime
    tenants_with_contacts: set[str] = field(default_factory=set)
    endpoints: list[Endpoint] = field(default_factory=list)
    holds: list[Span] = field(default_factory=list)
    proxy_outages: list[Span] = field(default_factory=list)
    mail: list[Mail] = field(default_factory=list)
    looks: list[Look] = field(default_factory=list)
    counts: list[Count] = field(default_factory=list)
    changes: list[Change] = field(default_factory=list)
    paces: list[Pace] = field(default_factory=list)
    secrets: list[str] = field(default_factory=list)
    story: list[tuple[float, str]] = field(default_factory=list)

    @property
    def requests(self):
        return [each for endpoint in self.endpoints for each in endpoint.requests]

    def minute_of(self, text):
        """Return a time that a message gives in UTC."""
        return (datetime.fromisoformat(f"{text}Z") - self.began_at).total_seconds()

    def is_final(self, request):
        """Whether the answer ends its delivery, whatever is left of its schedule."""
        return request.status in {200, 410, 422}

    def is_spent(self, delivery):
        """Whether its last request was one after which it may be given up."""
        if not (requests := delivery.requests):
            return False
        if self.is_final(requests[-1]):
            return True
        if delivery.endpoint.is_ordered:
            return len(requests) >= 5
        return requests[-1].at - delivery.published_at >= 3 * DAY - MINUTE

    def end_of(self, delivery):
        """Return when it stopped waiting."""
        if self.is_spent(delivery):
            return delivery.requests[-1].at
        return min(delivery.discarded_at, delivery.endpoint.removed_at)

    def times_given_up(self, delivery):
        """Return each time at which it became a dead letter. A replay may end as one again."""
        endpoint = delivery.endpoint
        times = []
        for each in delivery.rounds:
            if self.is_spent(each):
                times += [] if each.has_arrived else [each.requests[-1].at]
            elif endpoint.removed_at < each.discarded_at and not endpoint.discards_at_removal:
                times.append(endpoint.removed_at)
        return times

    def waiting(self, endpoint, at):
        return [each for each in endpoint.deliveries if each.published_at <= at < self.end_of(each)]

    def deaths(self, endpoint):
        """Return the last request of each dead letter that is no notice, oldest first."""
        lost = [each for each in endpoint.deliveries if not (each.has_arrived or each.is_notice)]
        last = [each.requests[-1] for each in lost if self.is_spent(each)]
        return sorted(last, key=lambda each: each.at)

    def is_stopped(self, delivery, since, until):
        """Whether a pause, a hold or a removal was in its way at some time of this period."""
        endpoint = delivery.endpoint
        holds = self.holds if delivery.type == WRONG_TYPE else []
        return overlaps([*endpoint.pauses, *holds, Span(endpoint.removed_at)], since, until)

    def may_wait(self, delivery, since, until):
        """Whether it was stopped, or our settings were in its way, or had been just before."""
        bans = [Span(each.since, each.until + 11 * MINUTE) for each in delivery.endpoint.bans]
        return self.is_stopped(delivery, since, until) or overlaps(bans, since, until)

    def is_known_as_wrong(self, delivery, at):
        """Whether it is on hold at that time, or has been discarded."""
        is_on_hold = delivery.type == WRONG_TYPE and overlaps(self.holds, at)
        return is_on_hold or delivery.discarded_at <= at

    def tell(self, endpoint, until):
        """Return the story up to a time, with one endpoint's requests and all mail."""
        seen = [(each.at, f"  {each}") for each in [*endpoint.requests, *self.mail]]
        lines = sorted([*self.story, *seen], key=lambda line: line[0])
        return "\n".join(f"{format_time(at)} {words}" for at, words in lines if at <= until)

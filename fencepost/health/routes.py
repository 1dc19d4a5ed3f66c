"""The routes by which requests leave, and the one judgement of whose outage it is."""

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from datetime import datetime, timedelta
from enum import StrEnum
from typing import Final, NamedTuple
from urllib.parse import urlsplit
from uuid import UUID

from fencepost.deliveries.reasons import Whose
from fencepost.models import ErrorClass
from fencepost.subscriptions.egress import parse_ip_address

UNANSWERED_ERRORS: Final = frozenset(
    {ErrorClass.DNS, ErrorClass.CONNECT, ErrorClass.TLS, ErrorClass.TIMEOUT, ErrorClass.RESET}
)
"""The failures that a broken route can cause."""

MIN_CUSTOMERS: Final = 5
FAILING_PER_ANSWERING: Final = 4
MIN_SILENCE: Final = timedelta(seconds=10)
"""An outage is ours if this many customers' hosts have begun to fail on a route, they outnumber
the other recently tried ones by this much, and nobody has answered by it for this long."""

_RECENTLY: Final = timedelta(minutes=1)
_MANY_CUSTOMERS: Final = 25
_KEPT_CONNECTIONS_LAST: Final = timedelta(seconds=150)
_ANSWERS_COUNT_FOR: Final = timedelta(minutes=5)
_FAILURES_COUNT_FOR: Final = timedelta(minutes=6)
_UNUSED_AFTER: Final = timedelta(minutes=30)


class RouteName(StrEnum):
    """What requests to many hosts have in common."""

    RESOLVER = "resolver"
    PROXY = "proxy"
    INTERNET = "internet"
    NETWORK = "network"

    @classmethod
    def of_connection(cls, ip: str | None, *, by_proxy: bool) -> RouteName:
        """Return a connection's route. Private addresses can work while the internet is cut off."""
        if by_proxy:
            return cls.PROXY
        address = parse_ip_address(ip or "")
        return cls.NETWORK if address and address.is_private else cls.INTERNET

    @classmethod
    def of_failure(cls, error: str, ip: str | None, *, by_proxy: bool) -> RouteName:
        """Return the route that may have caused one of ``UNANSWERED_ERRORS``."""
        return cls.RESOLVER if error == ErrorClass.DNS else cls.of_connection(ip, by_proxy=by_proxy)

    @property
    def in_words(self) -> str:
        """Its name in a sentence."""
        return {
            RouteName.RESOLVER: "our DNS resolver",
            RouteName.PROXY: "our proxy",
            RouteName.INTERNET: "our connection to the internet",
            RouteName.NETWORK: "our network",
        }[self]


class TriedEndpoint(NamedTuple):
    """An endpoint, and when it last answered or began to fail.

    Attributes:
        customer: its tenant, or else its own id.
        is_left_over: it fails with an event from before the end of our last outage.
        is_new: it has given no answer since it began to fail, and is not paused.
        is_retried: its last request will be repeated.
        was_reached: only its own server can fail as it does, such as by an expired certificate.
    """

    subscription_id: UUID
    customer: str
    origin: str
    at: datetime
    is_left_over: bool = False
    is_new: bool = True
    is_retried: bool = True
    was_reached: bool = False


def list_routes_of_answer(origin: str, ip: str | None, *, by_proxy: bool) -> list[RouteName]:
    """Return the routes that an answer shows to work."""
    route = RouteName.of_connection(ip, by_proxy=by_proxy)
    host = _host_of(origin)
    needs_no_lookup = parse_ip_address(host) or host == "localhost"
    return [route] if needs_no_lookup else [route, RouteName.RESOLVER]


def _host_of(origin: str) -> str:
    return urlsplit(origin).hostname or ""


def count_customers(endpoints: Iterable[TriedEndpoint]) -> int:
    """Count endpoints of which no two have the same customer or the same host."""
    customers = set()
    hosts = set()
    for each in endpoints:
        if each.customer not in customers and (host := _host_of(each.origin)) not in hosts:
            customers.add(each.customer)
            hosts.add(host)
    return len(customers)


@dataclass(slots=True)
class Route:
    """A row of ``webhook_routes``. Answers are noted only while some endpoint gives none.

    Attributes:
        answered_at: when the last request began that was answered, with any status.
        connected_at: the same, among the requests that opened a connection.
        failing_since: set during our outage. Whoever has begun to fail since is not to blame.
        failed_at: the last request without an answer.
        recovered_at: the end of the last outage.
    """

    name: str
    answered_at: datetime | None = None
    connected_at: datetime | None = None
    failing_since: datetime | None = None
    failed_at: datetime | None = None
    recovered_at: datetime | None = None

    def add_answer(self, at: datetime, *, is_new_connection: bool) -> None:
        """Note an answer. Only one on a new connection shows that the whole route works."""
        self.answered_at = max(at, self.answered_at or at)
        if not is_new_connection:
            return
        self.connected_at = max(at, self.connected_at or at)
        if self.failing_since and at >= self.failing_since:
            self.failing_since = None
            self.recovered_at = at

    def end_outage_if_unused(self, now: datetime) -> None:
        """End the outage of a route that nothing takes any more, such as a removed proxy."""
        if self.failed_at and now - self.failed_at > _UNUSED_AFTER:
            self.failing_since = None

    @property
    def worked_until(self) -> datetime | None:
        """When it was last known to work. Open connections can outlive a route for a while."""
        if self.answered_at is None:
            return None
        earliest = self.answered_at - _KEPT_CONNECTIONS_LAST
        return max(earliest, self.connected_at or earliest)

    def judge(
        self,
        silent: Collection[TriedEndpoint],
        read_answered: Callable[[], Collection[TriedEndpoint]],
        now: datetime,
    ) -> dict[UUID, Whose]:
        """Say whose outage each has that has gone silent since ``worked_until``. Begin one of ours.

        What is left out is theirs. ``read_answered`` gives each endpoint's latest answer.
        """
        new = [each for each in silent if each.is_new]
        may_begin = not self.failing_since and count_customers(new) >= MIN_CUSTOMERS
        if may_begin and self.is_failing_now(now) and self._explains(new, read_answered(), now):
            self.failing_since = min(each.at for each in new)
        if self.failing_since:
            return {each.subscription_id: Whose.OURS for each in silent}
        unreached = [each for each in silent if not each.was_reached]
        since = now - _RECENTLY
        lasting = (each for each in unreached if each.is_retried and each.at <= since)
        is_suspect = (self.answered_at or since) <= since and count_customers(lasting) > 1
        whose = Whose.SUSPECT if is_suspect else Whose.UNKNOWN
        return {each.subscription_id: whose for each in unreached}

    def is_failing_now(self, now: datetime) -> bool:
        """Return whether a request has failed on it lately, and nobody has answered for a while."""
        has_failed = self.failed_at is not None and now - self.failed_at < _FAILURES_COUNT_FOR
        return has_failed and (self.answered_at is None or now - self.answered_at >= MIN_SILENCE)

    def _explains(
        self, failing: Collection[TriedEndpoint], answered: Collection[TriedEndpoint], now: datetime
    ) -> bool:
        failing_ids = {each.subscription_id for each in failing}
        # Those that went on failing after an answer disproved an outage do not prove the next,
        # unless an endpoint that has answered since has joined them.
        if self.recovered_at:
            recovered = (each.subscription_id for each in answered if each.at >= self.recovered_at)
            if failing_ids.isdisjoint(recovered):
                failing = [each for each in failing if not each.is_left_over]
        began_at = min((each.at for each in failing), default=now)
        if now - began_at < MIN_SILENCE:
            return False
        customers = count_customers(failing)
        since = max(began_at - _RECENTLY, now - _ANSWERS_COUNT_FOR)
        if customers >= _MANY_CUSTOMERS:
            since = now - _RECENTLY
        others = count_customers(
            each
            for each in answered
            if each.at >= since and each.subscription_id not in failing_ids
        )
        return customers >= max(MIN_CUSTOMERS, FAILING_PER_ANSWERING * others)

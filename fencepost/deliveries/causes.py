"""Failures grouped by cause across subscriptions, with a guess at whose fault they are."""

from __future__ import annotations

from bisect import bisect
from collections import defaultdict
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Final
from urllib.parse import urlsplit
from uuid import UUID

from fencepost.deliveries.dead_letters import DeadLetterTally
from fencepost.deliveries.filters import DeliveryFilter, StatusCodeRange
from fencepost.models import ErrorClass

MIN_HOSTS_TO_BLAME_SENDER: Final = 3
CORRELATED_FAILURE_WINDOW: Final = timedelta(minutes=15)
"""If enough hosts begin to fail within this time, the fault is probably the sender's."""

_LOCAL_FAULT_HINTS: Final[Mapping[str, str]] = {
    ErrorClass.LOCAL_ERROR: "The request did not leave the worker. Check its log and the proxy.",
    ErrorClass.CRASH_LOOP: "Workers crashed on these deliveries. Check their logs.",
    ErrorClass.LEASE_EXPIRED: "Workers died or stalled. Check their logs.",
    ErrorClass.KEY_UNAVAILABLE: "Workers lack an encryption key.",
    ErrorClass.PAYLOAD_UNDECRYPTABLE: "The stored payloads are damaged.",
    ErrorClass.PAYLOAD_ERASED: "The payloads were erased.",
}
_CONFIG_ERROR_HINTS: Final[Mapping[str, str]] = {
    ErrorClass.ADDRESS_FORBIDDEN: "The URL leads to an address that is not allowed.",
    ErrorClass.SUBSCRIPTION_REMOVED: "The subscription was removed.",
    ErrorClass.INVALID_URL: "Correct the URL.",
    ErrorClass.INVALID_HEADER: "Correct the custom headers.",
    ErrorClass.FILTER_FAILED: "Correct the filter.",
    ErrorClass.TRANSFORM_FAILED: "Correct the transformation.",
    ErrorClass.TOKEN_UNAVAILABLE: "The OAuth2 server gave no token. Check it and the credentials.",
}
_MANY_HOSTS_FAILING_HINTS: Final[Mapping[str | int, str]] = {
    ErrorClass.DNS: "the workers' DNS resolver",
    ErrorClass.TLS: "the workers' CA certificates and clock",
    **dict.fromkeys(
        (ErrorClass.CONNECT, ErrorClass.TIMEOUT, ErrorClass.RESET),
        "the workers' network, firewall and proxy",
    ),
    **dict.fromkeys((401, 403), "the workers' clock and outgoing IP address"),
}
"""What to check if many hosts fail with this error class or status."""


@dataclass(frozen=True, slots=True)
class FailureCause:
    """Failed deliveries with the same error class and status, of any subscription."""

    error: str
    status: int  # the HTTP status, or 0 if there was no response
    dead: int
    retrying: int
    subscription_ids: frozenset[UUID]
    began: Mapping[str | None, datetime]  # when the endpoints began to fail, by their URL's host
    last_at: datetime
    is_replayable: bool  # whether any of the dead letters can be sent again

    @property
    def subscription_count(self) -> int:
        """The number of subscriptions affected."""
        return len(self.subscription_ids)

    @property
    def host_count(self) -> int:
        """The number of hosts affected."""
        return len(self.began)

    @property
    def peak_hosts_failing_together(self) -> int:
        """The most hosts that began to fail within one ``CORRELATED_FAILURE_WINDOW``."""
        starts = sorted(self.began.values())
        return max(
            bisect(starts, at + CORRELATED_FAILURE_WINDOW) - n for n, at in enumerate(starts)
        )

    @property
    def first_failure_at(self) -> datetime:
        """When the first host began to fail."""
        return min(self.began.values())

    @property
    def blame_and_hint(self) -> tuple[str, str]:
        """Who is probably at fault for these failures, and why or what to check."""
        if self.error in _LOCAL_FAULT_HINTS:
            return "Us", _LOCAL_FAULT_HINTS[self.error]
        if self.error in _CONFIG_ERROR_HINTS:
            return "Settings", _CONFIG_ERROR_HINTS[self.error]
        check = _MANY_HOSTS_FAILING_HINTS.get(self.status or self.error)
        if check and self.peak_hosts_failing_together >= MIN_HOSTS_TO_BLAME_SENDER:
            return (
                "Likely us",
                f"{self.peak_hosts_failing_together} hosts began to fail together. Check {check}.",
            )
        if self.status:
            return "Likely them", "The request arrived, and this was the response."
        if self.host_count < MIN_HOSTS_TO_BLAME_SENDER:
            hosts = "one host" if self.host_count == 1 else "two hosts"
            return "Likely them", f"Only {hosts} so far."
        return "Likely them", "The hosts began to fail at different times."

    def narrow_list_filter(self, list_filter: DeliveryFilter) -> DeliveryFilter:
        """Narrow a list filter to the deliveries with this cause's error class and status."""
        return replace(
            list_filter,
            err=(ErrorClass(self.error),),
            code=(StatusCodeRange(self.status, self.status),),
        )


@dataclass(frozen=True, slots=True)
class MostWidespreadCauses:
    """The causes that match a filter, the most widespread first."""

    rows: Sequence[FailureCause]
    is_exact: bool


def causes_from_tallies(
    dead: Iterable[DeadLetterTally],
    retrying: Iterable[DeadLetterTally],
    origins: Mapping[UUID, str],
    removed: Container[UUID] = (),
) -> list[FailureCause]:
    """Sum failure counts by cause, leaving out the subscriptions that are not in ``origins``."""
    dead_by_cause = _group_tallies_by_cause(dead, origins)
    retrying_by_cause = _group_tallies_by_cause(retrying, origins)
    hosts = {origin: urlsplit(origin).hostname for origin in set(origins.values())}
    causes = []
    for error, status in dead_by_cause | retrying_by_cause:
        dead_tallies = dead_by_cause[error, status]
        retrying_tallies = retrying_by_cause[error, status]
        all_tallies = dead_tallies + retrying_tallies
        has_endpoint = any(each.subscription_id not in removed for each in dead_tallies)
        cause = FailureCause(
            error,
            status,
            dead=sum(each.count for each in dead_tallies),
            retrying=sum(each.count for each in retrying_tallies),
            subscription_ids=frozenset(each.subscription_id for each in all_tallies),
            began=_first_failure_by_host(
                (hosts[origins[each.subscription_id]], each.first_at) for each in all_tallies
            ),
            last_at=max(each.last_at for each in all_tallies),
            is_replayable=has_endpoint and error != ErrorClass.PAYLOAD_ERASED,
        )
        causes.append(cause)
    return _sort_by_subscription_count(causes)


def _group_tallies_by_cause(
    tallies: Iterable[DeadLetterTally], subscriptions: Container[UUID]
) -> defaultdict[tuple[str, int], list[DeadLetterTally]]:
    grouped = defaultdict(list)
    for tally in tallies:
        if tally.error and tally.subscription_id in subscriptions:
            grouped[tally.error, tally.status].append(tally)
    return grouped


def merge_causes(
    causes_per_node: Sequence[MostWidespreadCauses], maximum: int
) -> MostWidespreadCauses:
    """Add up the causes of several nodes, counting each subscription and host only once."""
    if len(causes_per_node) == 1:
        return causes_per_node[0]
    return MostWidespreadCauses(
        _sum_and_rank_causes(row for each in causes_per_node for row in each.rows)[:maximum],
        all(each.is_exact and len(each.rows) < maximum for each in causes_per_node),
    )


def _sum_and_rank_causes(causes: Iterable[FailureCause]) -> list[FailureCause]:
    by_cause: dict[tuple[str, int], list[FailureCause]] = defaultdict(list)
    for cause in causes:
        by_cause[cause.error, cause.status].append(cause)
    return _sort_by_subscription_count(map(_sum_identical_causes, by_cause.values()))


def _sort_by_subscription_count(causes: Iterable[FailureCause]) -> list[FailureCause]:
    return sorted(causes, key=lambda each: (-each.subscription_count, each.error, each.status))


def _first_failure_by_host(
    starts: Iterable[tuple[str | None, datetime]],
) -> dict[str | None, datetime]:
    # Sort the latest first: dict() keeps a host's last entry, which is then its earliest time.
    return dict(sorted(starts, key=lambda start: start[1], reverse=True))


def _sum_identical_causes(causes: Sequence[FailureCause]) -> FailureCause:
    return replace(
        causes[0],
        dead=sum(each.dead for each in causes),
        retrying=sum(each.retrying for each in causes),
        subscription_ids=frozenset(id_ for each in causes for id_ in each.subscription_ids),
        began=_first_failure_by_host(start for each in causes for start in each.began.items()),
        last_at=max(each.last_at for each in causes),
        is_replayable=any(each.is_replayable for each in causes),
    )

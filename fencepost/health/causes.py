"""Failures grouped by cause across subscriptions, with a guess at whose fault they are."""

from bisect import bisect
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from operator import attrgetter
from types import MappingProxyType
from typing import Final
from urllib.parse import urlsplit
from uuid import UUID

from fencepost.deliveries.dead_letters import DeadLetterTally
from fencepost.deliveries.filters import DeliveryFilter, StatusCodeRange
from fencepost.deliveries.grouping import group_by
from fencepost.deliveries.reasons import DOUBT_BY_WHOSE, Whose, reason_for_code
from fencepost.health.routes import MIN_CUSTOMERS, UNANSWERED_ERRORS
from fencepost.models import ErrorClass

MIN_ENDPOINTS_OF_HOST: Final = 5
"""If this many endpoints fail on one host, the outage is that host's."""

CORRELATED_FAILURE_WINDOW: Final = timedelta(minutes=15)
"""Hosts that begin to fail within this time may have a common cause."""

_CAUSE: Final = attrgetter("error", "status")
_COMMON_CAUSE_BY_STATUS: Final = dict.fromkeys(
    (401, 403), "the workers' clock and outgoing IP address"
)
"""What to check if many hosts begin to answer with this status."""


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
    judgements: frozenset[Whose]  # of those of its endpoints that still give no answer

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
        reason = reason_for_code(self.error)
        if reason.blame:
            return reason.blame
        if self.status or self.error not in UNANSWERED_ERRORS:
            return self._unless_many("The request arrived, and this was the response.")
        whose = Whose.worst(self.judgements)
        if whose in {Whose.OURS, Whose.SUSPECT}:
            return "Likely us" if whose is Whose.OURS else "Unclear", f"{DOUBT_BY_WHOSE[whose]}."
        if self.judgements:
            return self._unless_many("Our requests can leave." if whose is Whose.THEIRS else "")
        is_spread = self.host_count >= MIN_CUSTOMERS
        return self._unless_many("The hosts began to fail at different times." if is_spread else "")

    def _unless_many(self, evidence: str) -> tuple[str, str]:
        """Blame the receivers on this evidence, unless many have something in common."""
        if self.host_count == 1 and self.subscription_count >= MIN_ENDPOINTS_OF_HOST:
            return "Likely them", f"All are on one host, {next(iter(self.began))}."
        common_cause = reason_for_code(self.error).common_cause
        check = _COMMON_CAUSE_BY_STATUS.get(self.status) if self.status else common_cause
        together = self.peak_hosts_failing_together
        if check and together >= MIN_CUSTOMERS:
            return "Unclear", f"{together} hosts began to fail together. Check {check}."
        doubt = f"{DOUBT_BY_WHOSE[Whose.UNKNOWN]}."
        return ("Likely them", evidence) if evidence else ("Unclear", doubt)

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
    judged: Mapping[UUID, Whose] = MappingProxyType({}),
) -> list[FailureCause]:
    """Sum failure counts by cause, leaving out the subscriptions that are not in ``origins``."""
    hosts = {origin: urlsplit(origin).hostname for origin in set(origins.values())}
    parts = []
    for is_dead, all_tallies in ((True, dead), (False, retrying)):
        known = (each for each in all_tallies if each.error and each.subscription_id in origins)
        for (error, status), tallies in group_by(known, _CAUSE).items():
            subs = frozenset(each.subscription_id for each in tallies)
            count = sum(each.count for each in tallies)
            starts = ((hosts[origins[each.subscription_id]], each.first_at) for each in tallies)
            has_endpoint = any(id_ not in removed for id_ in subs)
            part = FailureCause(
                error,
                status,
                dead=count if is_dead else 0,
                retrying=0 if is_dead else count,
                subscription_ids=subs,
                began=_first_failure_by_host(starts),
                last_at=max(each.last_at for each in tallies),
                is_replayable=is_dead and has_endpoint and error != ErrorClass.PAYLOAD_ERASED,
                judgements=frozenset(judged[id_] for id_ in subs if id_ in judged),
            )
            parts.append(part)
    return _sum_by_cause(parts)


def _sum_by_cause(parts: Iterable[FailureCause]) -> list[FailureCause]:
    causes = map(_sum_identical_causes, group_by(parts, _CAUSE).values())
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
        judgements=frozenset(whose for each in causes for whose in each.judgements),
    )

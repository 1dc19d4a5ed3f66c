"""Decides the overview's first sentence: what stops events from arriving, worst first."""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import cached_property
from typing import Final, Literal, NamedTuple
from uuid import UUID

from fencepost.deliveries.grouping import group_by
from fencepost.deliveries.reasons import (
    DOUBT_BY_WHOSE,
    REASON_BY_CODE,
    Reason,
    ResponsibleParty,
    Whose,
)
from fencepost.health.causes import MIN_ENDPOINTS_OF_HOST
from fencepost.health.diagnosis import (
    HealthDiagnosis,
    Problem,
    UnhealthySubscriptions,
    is_wait_too_long,
)
from fencepost.health.failing_types import FailingType
from fencepost.health.incidents import HealthStatus
from fencepost.health.routes import UNANSWERED_ERRORS, RouteName
from fencepost.health.status import InstallationStatus
from fencepost.models import ErrorClass
from fencepost.text import capitalize_first

_MAX_NAMED: Final = 3
_HOST_ERRORS: Final = UNANSWERED_ERRORS | {ErrorClass.HTTP_5XX}
_REASONS_WITH_OWN_RULE: Final = {"no_worker", "kms_away", "on_hold", "local_error", "fan_out"}


class Obstacle(NamedTuple):
    """A problem on our side, however many subscriptions it affects.

    Attributes:
        example_id: a delivery that it affects, or an event for the fan-out.
        is_urgent: it comes before customers' failures in the first sentence.
    """

    kind: Literal["workers", "hold", "route", "source", "fan-out", "other"]
    title: str
    detail: str
    since: datetime | None = None
    example_id: UUID | None = None
    is_urgent: bool = True


@dataclass(frozen=True, kw_only=True)
class Verdict:
    """What we know, and what follows from it. The defaults are all that a tenant may know.

    Attributes:
        total: the number of subscriptions in view, of which ``paused`` are paused.
        hosts: the host of each failing subscription.
        has_delivered: a delivery has succeeded in the last 5 minutes.
        is_filtered: only one tenant or subscription is in view.
        is_bound: the viewer is bound to a tenant, so ``status`` is empty.
    """

    now: datetime
    total: int
    paused: int = 0
    survey: UnhealthySubscriptions = field(default_factory=UnhealthySubscriptions)
    hosts: Mapping[UUID, str] = field(default_factory=dict)
    types: Sequence[FailingType] = ()
    has_delivered: bool = False
    is_sending: bool = False
    has_deliveries_on_hold: bool = False
    has_paused_deliveries: bool = False
    has_backlog: bool = False
    oldest_due_at: datetime | None = None
    is_filtered: bool = False
    lacks_key: bool = False
    is_bound: bool = True
    status: InstallationStatus = field(default_factory=InstallationStatus)

    @property
    def headline(self) -> str:
        """The first sentence. ``exception`` or the place of ``leading_type`` completes it."""
        if self.urgent:
            return self.urgent[0].title
        if self.leading_type:
            return f"All of {self.leading_type.event_type} fails"
        if self.exception:
            return "Delivering to everyone except"
        if self._failing_count and self._failing_count + self.paused >= self.total:
            return "Deliveries are failing"
        if self.has_delivered or self.is_sending:
            return "Some deliveries are failing" if self._failing_count else "Delivering"
        return self._idle_headline

    @property
    def _idle_headline(self) -> str:
        if self.lacks_key:
            return "Deliveries are waiting for a key, and none succeeded in the last 5 minutes"
        if self._is_late(self.oldest_due_at):
            return "Deliveries are waiting, and none succeeded in the last 5 minutes"
        if self.paused and self.paused >= self.total:
            return "Deliveries are paused"
        if self._failing_count:
            return "Nothing was delivered in the last 5 minutes"
        return self._quiet_headline

    @property
    def _quiet_headline(self) -> str:
        if self.has_paused_deliveries:
            return "Some deliveries are paused"
        return "Deliveries are waiting" if self.has_backlog else "Nothing to deliver right now"

    def _is_late(self, since: datetime | None) -> bool:
        return since is not None and is_wait_too_long((self.now - since).total_seconds())

    # Our side

    @cached_property
    def obstacles(self) -> Sequence[Obstacle]:
        """The problems on our side, worst first."""
        return [
            *self._missing_workers(),
            *self._holds(),
            *self._outage(),
            *self._stuck_sources(),
            *self._stuck_fan_out(),
            *sorted(self._other_obstacles(), key=lambda each: (not each.is_urgent, each.title)),
        ]

    @property
    def urgent(self) -> Sequence[Obstacle]:
        """The obstacles that the first paragraph names."""
        return [each for each in self.obstacles if each.is_urgent]

    def _missing_workers(self) -> Iterator[Obstacle]:
        if self.status.can_send or self.is_bound:
            return
        detail = "Events wait, and none is lost."
        if self.status.running_workers:
            yield Obstacle("workers", "Not delivering: no worker can send", detail)
        else:
            advice = f"{detail} Start one with: fencepost worker."
            yield Obstacle("workers", "Not delivering: no worker is running", advice)

    def _holds(self) -> Iterator[Obstacle]:
        title = "Sending is on hold"
        detail = "Events wait until the hold is released, and use no attempts."
        if self.status.holds:
            types = [name for each in self.status.holds for name in each.event_types]
            if not any(each.is_for_everything for each in self.status.holds):
                title += f" for {_name_some(types)}"
            yield Obstacle(
                "hold", title, detail, min(each.started_at for each in self.status.holds)
            )
        elif self.has_deliveries_on_hold and self.is_bound:
            yield Obstacle("hold", "Some deliveries are on hold", detail)

    def _outage(self) -> Iterator[Obstacle]:
        reason = REASON_BY_CODE[ErrorClass.LOCAL_ERROR]
        known = self._obstacle_of(reason) if reason in self._problems else None
        comfort = "The cause is on our side. Events keep their attempts, and follow when it ends."
        routes = self.status.routes
        if starts := {each.name: each.failing_since for each in routes if each.failing_since}:
            detail = f"Nearly all hosts fail before they answer. {comfort}"
            example_id = known.example_id if known else None
            yield Obstacle("route", _name_outage(starts), detail, min(starts.values()), example_id)
        elif known:
            messages = (problem.message or "" for _, problem in self._problems[reason])
            is_proxy = any(each.startswith("the proxy ") for each in messages)
            title = _name_outage([RouteName.PROXY]) if is_proxy else known.title
            detail = f"{known.detail} {comfort}"
            yield Obstacle("route", title, detail, known.since, known.example_id)
        elif self.survey.whose is Whose.SUSPECT:
            detail = f"{DOUBT_BY_WHOSE[Whose.SUSPECT]}. A test to another customer shows if it is."
            yield Obstacle("route", "The outage may be ours", detail)

    def _stuck_sources(self) -> Iterator[Obstacle]:
        if stuck := [each for each in self.status.sources if each.needs_attention]:
            stuck.sort(key=lambda each: each.severity != "problem")
            names = _name_some(f"source {each.name}" for each in stuck)
            verb = "are late" if any(each.is_being_read for each in stuck) else "are not coming in"
            if all(each.is_shared for each in stuck):
                verb = "may be missing"
            detail = " ".join(
                f"Source {each.name}: {each.status_in_words.rstrip('.')}."
                for each in stuck[:_MAX_NAMED]
            )
            yield Obstacle("source", f"Events from {names} {verb}", detail)

    def _stuck_fan_out(self) -> Iterator[Obstacle]:
        since, event_id = self.status.oldest_event or (None, None)
        is_stuck = self._is_late(since) or REASON_BY_CODE["fan_out"] in self._problems
        if is_stuck and self.status.can_send:
            detail = "Workers have not created their deliveries for over a minute."
            yield Obstacle("fan-out", "Events are waiting for fan-out", detail, since, event_id)

    def _other_obstacles(self) -> Iterator[Obstacle]:
        for reason in self._problems:
            if reason.is_ours and reason.code not in _REASONS_WITH_OWN_RULE:
                yield self._obstacle_of(reason)

    def _obstacle_of(self, reason: Reason) -> Obstacle:
        affected = self._problems[reason]
        first = min((problem for _, problem in affected), key=lambda each: each.since or self.now)
        count = len(affected) + self.survey.estimates[reason.code]
        whom = affected[0][0].subscription_full_name if count == 1 else f"{count:,} subscriptions"
        advice = capitalize_first(first.message or reason.advice).rstrip(".")
        is_failing = any(each.health is HealthStatus.FAILING for each, _ in affected)
        return Obstacle(
            "other",
            capitalize_first(reason.detail),
            f"{advice}. This affects {whom}.",
            first.since,
            first.example_id,
            is_urgent=reason.stops and is_failing,
        )

    @cached_property
    def _problems(self) -> Mapping[Reason, Sequence[tuple[HealthDiagnosis, Problem]]]:
        return self.survey.problems_by_reason()

    # Customers

    @cached_property
    def customers(self) -> Mapping[UUID, HealthDiagnosis]:
        """The subscriptions that have problems of their own, with only those, worst first."""
        found = {}
        for id_ in self.survey.ids_worst_first():
            own = _own_part(self.survey.found[id_])
            if own.problems:
                found[id_] = own
        ranks = list(HealthStatus)
        return dict(sorted(found.items(), key=lambda each: ranks.index(each[1].health)))

    @cached_property
    def failing(self) -> Mapping[UUID, Problem]:
        """The worst problem of each of ``customers`` that is failing."""
        return {
            id_: each.problems[0]
            for id_, each in self.customers.items()
            if each.health is HealthStatus.FAILING
        }

    @cached_property
    def _failing_count(self) -> int:
        return self.survey.counts_by_health_and_reason()[HealthStatus.FAILING]

    @cached_property
    def host_outages(self) -> Mapping[str, Sequence[UUID]]:
        """The hosts on which many subscriptions fail, with those, the most first."""
        ids = (id_ for id_, each in self.failing.items() if each.reason.code in _HOST_ERRORS)
        by_host = group_by((id_ for id_ in ids if id_ in self.hosts), self.hosts.__getitem__)
        ranked = sorted(by_host.items(), key=lambda each: -len(each[1]))
        return {host: ids for host, ids in ranked if len(ids) >= MIN_ENDPOINTS_OF_HOST}

    @property
    def leading_type(self) -> FailingType | None:
        """The type that always fails, if nothing is worse."""
        return self.types[0] if self.types and not (self.urgent or self.failing) else None

    @cached_property
    def exception(self) -> str:
        """The name or number of the failing subscriptions if all the others work, or else ""."""
        count = self._failing_count
        is_exact = count == len(self.failing) and not self.paused
        is_working = self.has_delivered and not (self.urgent or self.types)
        is_theirs = self.survey.whose is Whose.THEIRS
        if not (is_exact and is_working and is_theirs and 0 < count < self.total):
            return ""
        if count > 1:
            return f"{count:,} subscriptions"
        one = self.customers[next(iter(self.failing))]
        return one.name if self.is_filtered else one.subscription_short_name

    @property
    def is_their_side(self) -> bool:
        """Whether the receivers are clearly at fault, without comparing their causes."""
        parties = {each.reason.whose for each in self.failing.values()}
        is_few = len(self.failing) < _MAX_NAMED
        return bool(self.exception) and is_few and parties == {ResponsibleParty.RECEIVER}


def _own_part(diagnosis: HealthDiagnosis) -> HealthDiagnosis:
    """Return a diagnosis without our problems, and without the health that they cause."""
    own = [each for each in diagnosis.problems if not each.reason.is_ours]
    do_we_stop_it = any(each.reason.is_our_blocker for each in diagnosis.problems)
    if diagnosis.health is not HealthStatus.FAILING or not do_we_stop_it:
        return replace(diagnosis, problems=own)
    lasting = [each for each in own if each.since]  # failures have it while their incident is open
    is_stopped = any(each.reason.stops for each in lasting)
    is_failing = is_stopped and diagnosis.failed >= diagnosis.delivered
    health = HealthStatus.FAILING if is_failing else HealthStatus.DEGRADED
    return replace(diagnosis, problems=lasting, health=health)


def _name_outage(routes: Collection[str]) -> str:
    names = " and ".join(RouteName(each).in_words for each in sorted(routes))
    return f"{capitalize_first(names)} {'is' if len(routes) == 1 else 'are'} failing"


def _name_some(names: Iterable[str]) -> str:
    unique = list(dict.fromkeys(names))
    named = ", ".join(unique[:_MAX_NAMED])
    others = len(unique) - _MAX_NAMED
    return f"{named} and {others:,} more" if others > 0 else named

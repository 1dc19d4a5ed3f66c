"""Decides the health of a subscription or tenant. No other module does."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from functools import partial
from typing import Final, NamedTuple
from uuid import UUID

from fencepost.deliveries.grouping import group_by
from fencepost.deliveries.reasons import (
    CUSTOMER_HOLD_REASON,
    GENERIC_SENDER_FAULT_REASON,
    REASON_BY_CODE,
    EffectOnDelivery,
    Reason,
    WhereDetected,
    Whose,
    reason_for_code,
)
from fencepost.events import TENANT_WILDCARD
from fencepost.health.incidents import FAILURE_RATE_WINDOW, HealthStatus
from fencepost.models import Tenant
from fencepost.text import format_utc_minute, tenant_label

WAIT_PROBLEM_THRESHOLD: Final = timedelta(minutes=1)
"""A wait that ends by itself counts as a problem only after this long."""

DOWN_NOTE: Final = (
    "The endpoint is down, so its events wait, and at most one a minute is sent as a probe."
    " Once one arrives, the rest follow by themselves. Each waits for up to three days."
)
"""What pages, commands and mail say about a down endpoint."""
DOWN_OR_RESTING_NOTE: Final = DOWN_NOTE.replace("is down", "is down or has asked us to wait")
"""The same for a diagnosis, which does not tell an outage from a long ``Retry-After``."""

_HEALTH_RANK_WORST_FIRST: Final = {health: rank for rank, health in enumerate(HealthStatus)}


@dataclass(frozen=True, slots=True)
class Problem:
    """A reason for failed or delayed deliveries, with any worker's message and an example."""

    reason: Reason
    since: datetime | None = None
    message: str | None = None
    example_id: UUID | None = None
    status: int | None = None  # of the latest failure
    last_seen_at: datetime | None = None  # if that is so long ago that it may be over

    @property
    def reason_with_status(self) -> str:
        """Its reason, or the status that says the same more exactly."""
        if not (self.status and self.reason.code in {"http_4xx", "http_5xx"}):
            return self.reason.detail
        return f"the endpoint {'answered' if self.last_seen_at else 'answers'} {self.status}"

    @property
    def detail(self) -> str:
        """A description of the problem, in lower case and without a final period."""
        if self.last_seen_at:
            when = format_utc_minute(self.last_seen_at)
            return f"{self.reason_with_status} (last seen {when}, and not known since)"
        return f"{self.reason.detail}: {self.message}" if self.message else self.reason.detail


class IncidentSummary(NamedTuple):
    """The fields of an incident's record that a diagnosis needs.

    Attributes:
        incident_id: None until the failures are enough to open an incident.
        since: the time of the first failure, while the incident is open.
        last_seen_at: the time of the latest failure, if that is over an hour ago.
    """

    health: str
    incident_id: UUID | None
    cause: str
    since: datetime | None
    example_id: UUID
    failed: int
    delivered: int
    dead: int
    status: int | None = None
    whose: Whose = Whose.THEIRS
    last_seen_at: datetime | None = None

    @property
    def cause_as_problem(self) -> Problem:
        """The cause of the failures, or just "failed" if the endpoint is recovering."""
        if self.health == HealthStatus.RECOVERING:
            return Problem(REASON_BY_CODE["failed"])
        reason = reason_for_code(self.cause)
        return Problem(reason, self.since, None, self.example_id, self.status, self.last_seen_at)


class SubscriptionHealthFacts(NamedTuple):
    """What is known about a subscription.

    Attributes:
        trouble: its current incident, or else a past one that still makes it degraded.
        waits: why its deliveries are released, are not claimed, or fail on our side.
        has_delivered: a request has succeeded within ``FAILURE_RATE_WINDOW``. Known only if there
            are waits.
    """

    now: datetime
    name: str = ""
    tenant: str | None = None
    pause: Problem | None = None
    trouble: IncidentSummary | None = None
    waits: Sequence[Problem] = ()
    has_delivered: bool = False
    is_down: bool = False
    tenant_name: str | None = None


@dataclass(frozen=True, slots=True)
class HealthDiagnosis:
    """A subscription's or tenant's health, and the problems behind it, most serious first.

    Attributes:
        failed: the number of recent failures. ``delivered`` and ``dead`` cover the same period.
        is_down: its endpoint only gets probes. A survey of all subscriptions does not read this.
    """

    health: HealthStatus = HealthStatus.HEALTHY
    problems: Sequence[Problem] = ()
    name: str = ""
    tenant: str | None = None
    failed: int = 0
    delivered: int = 0
    dead: int = 0
    incident_id: UUID | None = None
    is_down: bool = field(default=False, compare=False)
    whose: Whose = Whose.THEIRS
    tenant_name: str | None = None

    @property
    def subscription_full_name(self) -> str:
        """The subscription's name, after its tenant's name and id."""
        return qualified_subscription_name(self.tenant, self.name, self.tenant_name)

    @property
    def subscription_short_name(self) -> str:
        """The same without the id, for a page that leads to the subscription."""
        return qualified_subscription_name(self.tenant_name or self.tenant, self.name)

    @property
    def is_turned_off(self) -> bool:
        """Whether the subscription counts as paused only because it is turned off."""
        codes = {each.reason.code for each in self.problems}
        return self.health is HealthStatus.PAUSED and codes == {"off"}

    def for_customer(self) -> HealthDiagnosis:
        """Return the diagnosis without workers' messages or details of problems on our side."""
        problems = []
        for problem in self.problems:
            if problem.reason.code == CUSTOMER_HOLD_REASON.code:
                problems.append(Problem(CUSTOMER_HOLD_REASON))
            elif problem.reason.is_ours:
                problems.append(Problem(GENERIC_SENDER_FAULT_REASON, problem.since))
            else:
                problems.append(replace(problem, message=None))
        return replace(self, problems=_first_problem_per_reason(problems))


def is_wait_too_long(seconds: float) -> bool:
    """Return whether work that any worker should pick up has waited long enough to report."""
    return seconds > WAIT_PROBLEM_THRESHOLD.total_seconds()


def qualified_subscription_name(
    tenant: str | None, name: str, tenant_name: str | None = None
) -> str:
    """Name a subscription for an operator. Two tenants may use the same name."""
    if tenant is None or tenant == TENANT_WILDCARD:
        return name
    return f"{tenant_label(tenant, tenant_name)}/{name}"


def diagnose_subscription(facts: SubscriptionHealthFacts) -> HealthDiagnosis:
    """Return a subscription's health: the worst of its pause, its incident and its waits."""
    diagnose = partial(
        HealthDiagnosis, name=facts.name, tenant=facts.tenant, tenant_name=facts.tenant_name
    )
    incident = facts.trouble
    incident_id = incident.incident_id if incident else None
    if facts.pause:
        return diagnose(HealthStatus.PAUSED, (facts.pause,), incident_id=incident_id)
    waits = [wait for wait in facts.waits if _is_wait_a_problem(wait, facts.now)]
    health = _health_from_delivery_waits(waits, facts)
    if incident is None or incident.health == HealthStatus.HEALTHY:
        return diagnose(health, _sort_problems_by_severity(waits))
    return diagnose(
        min(health, HealthStatus(incident.health), key=_HEALTH_RANK_WORST_FIRST.__getitem__),
        _sort_problems_by_severity([*waits, incident.cause_as_problem]),
        failed=incident.failed,
        delivered=incident.delivered,
        dead=incident.dead,
        incident_id=incident_id,
        is_down=facts.is_down,
        whose=incident.whose,
    )


def _health_from_delivery_waits(
    waits: Sequence[Problem], facts: SubscriptionHealthFacts
) -> HealthStatus:
    if not waits:
        return HealthStatus.HEALTHY
    is_stopped = any(_blocks_deliveries(wait, facts.now) for wait in waits)
    return HealthStatus.FAILING if is_stopped and not facts.has_delivered else HealthStatus.DEGRADED


def _blocks_deliveries(wait: Problem, now: datetime) -> bool:
    is_past = (
        wait.reason.source is WhereDetected.FAILURE
        and now - (wait.since or now) > FAILURE_RATE_WINDOW
    )
    return wait.reason.stops and not is_past


def _is_wait_a_problem(wait: Problem, now: datetime) -> bool:
    return (
        wait.reason.end is not EffectOnDelivery.ITSELF
        or now - (wait.since or now) >= WAIT_PROBLEM_THRESHOLD
    )


def _sort_problems_by_severity(problems: Sequence[Problem]) -> Sequence[Problem]:
    """Sort blocking problems first. Any problem but a hold explains a delay better than busy."""
    if any(each.reason.code not in {"busy", "on_hold"} for each in problems):
        problems = [each for each in problems if each.reason.code != "busy"]
    return _first_problem_per_reason(sorted(problems, key=lambda each: not each.reason.stops))


def _first_problem_per_reason(problems: Iterable[Problem]) -> Sequence[Problem]:
    first_by_code: dict[str, Problem] = {}
    for problem in problems:
        first_by_code.setdefault(problem.reason.code, problem)
    return tuple(first_by_code.values())


def diagnose_tenants(
    tenants: Iterable[Tenant], subscriptions: Iterable[HealthDiagnosis]
) -> dict[str, HealthDiagnosis]:
    """Return the health of each tenant that was not removed: the worst of its subscriptions'."""
    by_tenant = group_by(subscriptions, lambda each: each.tenant)
    return {
        one.id: _diagnose_tenant(one, by_tenant[one.id]) for one in tenants if not one.removed_at
    }


def _diagnose_tenant(tenant: Tenant, subs: Sequence[HealthDiagnosis]) -> HealthDiagnosis:
    # A tenant counts as paused only if nothing is sent to it. If only some of its subscriptions
    # are paused, those count as degraded.
    if tenant.paused_reason:
        return HealthDiagnosis(HealthStatus.PAUSED, (Problem(REASON_BY_CODE["tenant_paused"]),))
    if not subs:
        return HealthDiagnosis()
    if all(each.health is HealthStatus.PAUSED for each in subs):
        return replace(subs[0], is_down=False)
    counted = (
        replace(each, health=HealthStatus.DEGRADED) if each.health is HealthStatus.PAUSED else each
        for each in subs
    )
    ranked = sorted(counted, key=lambda each: _HEALTH_RANK_WORST_FIRST[each.health])
    return replace(
        ranked[0],
        problems=_first_problem_per_reason(problem for each in ranked for problem in each.problems),
        failed=sum(each.failed for each in subs),
        delivered=sum(each.delivered for each in subs),
        dead=sum(each.dead for each in subs),
        incident_id=next((each.incident_id for each in ranked if each.incident_id), None),
        is_down=False,
        whose=Whose.worst(each.whose for each in subs),
    )


@dataclass(frozen=True, slots=True)
class UnhealthySubscriptions:
    """The subscriptions that are neither healthy nor paused.

    Attributes:
        estimates: estimated counts, by health and reason, of the subscriptions not examined.
    """

    found: Mapping[UUID, HealthDiagnosis] = field(default_factory=dict)
    estimates: Counter[str] = field(default_factory=Counter)

    @property
    def whose(self) -> Whose:
        """The judgement of any of their outages that points most to us."""
        return Whose.worst(each.whose for each in self.found.values())

    def ids_with_health(self, health: HealthStatus) -> list[UUID]:
        """Return the subscriptions with this health, most dead letters and failures first."""
        rows = [(id_, each) for id_, each in self.found.items() if each.health is health]
        rows.sort(key=lambda row: (-row[1].dead, -row[1].failed, row[1].name, row[0]))
        return [id_ for id_, _ in rows]

    def ids_worst_first(self) -> list[UUID]:
        """Return the ids of all subscriptions found, worst health first."""
        return [id_ for health in HealthStatus for id_ in self.ids_with_health(health)]

    def counts_by_health_and_reason(self) -> Counter[str]:
        """Count subscriptions by health and by the code of each reason, estimates included."""
        return count_by_health_and_reason(self.found.values()) + self.estimates

    def problems_by_reason(self) -> Mapping[Reason, Sequence[tuple[HealthDiagnosis, Problem]]]:
        """Group the problems by reason."""
        pairs = ((each, problem) for each in self.found.values() for problem in each.problems)
        return dict(group_by(pairs, lambda pair: pair[1].reason))


def count_by_health_and_reason(diagnoses: Iterable[HealthDiagnosis]) -> Counter[str]:
    """Count diagnoses by health and by the code of each reason."""
    return Counter(
        word
        for each in diagnoses
        for word in {each.health, *(problem.reason.code for problem in each.problems)}
    )

"""The one health of a subscription or tenant, and the only place that decides it."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from enum import StrEnum
from itertools import chain
from typing import Final, NamedTuple
from uuid import UUID

from fencepost.deliveries.plain import EXPRESSION_ERRORS
from fencepost.deliveries.reasons import OUR_SIDE, REASONS, End, Reason, Source, Whose
from fencepost.events import EVERY_TENANT
from fencepost.models import Tenant

RECENT: Final = timedelta(minutes=5)
"""The attempts that count, from the start of that minute."""
RECOVERY: Final = timedelta(minutes=15)
LATE: Final = timedelta(minutes=1)
"""A shorter wait is no problem."""
QUIET: Final = timedelta(seconds=15)
"""Failing ends with a success and this long without a failure, so that a mixture stays failing."""

FAILING_SHARE: Final = 0.5
DEGRADED_SHARE: Final = 0.05
MANY: Final = 10
"""So many recent attempts make their share of failures meaningful enough for an alert."""


class Health(StrEnum):
    """How a subscription is doing. It is the first of these that applies."""

    PAUSED = "paused"
    FAILING = "failing"
    RECOVERING = "recovering"
    DEGRADED = "degraded"
    HEALTHY = "healthy"


_RANKS: Final = {health: rank for rank, health in enumerate(Health)}


@dataclass(frozen=True, slots=True)
class Problem:
    """A reason that applies, with the worker's own message and one delivery, where known."""

    reason: Reason
    since: datetime | None = None
    message: str | None = None
    example_id: UUID | None = None

    @property
    def detail(self) -> str:
        """What is wrong, without a capital or a full stop."""
        return f"{self.reason.detail}: {self.message}" if self.message else self.reason.detail


class Minute(NamedTuple):
    """A minute's outcomes. ``failed`` includes deliveries that were refused without a request."""

    at: datetime
    failed: int
    delivered: int
    dead: int


@dataclass(frozen=True, slots=True)
class Signs:
    """What one database knows about a subscription. Test events are in none of it.

    Attributes:
        minutes: those within ``RECENT`` and ``RECOVERY`` together.
        failing_since: the first failure after the last success, as workers noted it.
        failure: the latest failure among its newest unsuccessful deliveries.
        is_overtaken: a later event than that failure's has passed its filter and was delivered.
        is_own: that failure was of an alert or a notice.
        is_retrying: one of those deliveries will be tried again.
        waits: why its deliveries are given back or not taken.
    """

    now: datetime
    name: str = ""
    tenant: str | None = None
    pause: Problem | None = None
    minutes: Sequence[Minute] = ()
    failing_since: datetime | None = None
    recovered_at: datetime | None = None
    succeeded_at: datetime | None = None
    failure: Problem | None = None
    is_overtaken: bool = False
    is_dead: bool = False
    is_own: bool = False
    is_retrying: bool = False
    waits: Sequence[Problem] = ()


@dataclass(frozen=True, slots=True)
class Diagnosis:
    """A health and the problems behind it, the most serious first.

    Attributes:
        failed: recent failures, like ``delivered`` and ``dead``.
        fault: the receiver's problem, if it goes on and is not just one failure that is over.
    """

    health: Health = Health.HEALTHY
    problems: Sequence[Problem] = ()
    name: str = ""
    tenant: str | None = None
    failed: int = 0
    delivered: int = 0
    dead: int = 0
    fault: Problem | None = None

    @property
    def full_name(self) -> str:
        """The subscription's name, after its tenant's."""
        return full_name(self.tenant, self.name)

    @property
    def failed_share(self) -> float:
        """The share of recent attempts that failed. Without any, all do while it is failing."""
        attempts = self.failed + self.delivered
        return self.failed / attempts if attempts else float(self.health is Health.FAILING)

    @classmethod
    def merged(cls, parts: Sequence[Diagnosis]) -> Diagnosis:
        """Return the worst of a subscription's diagnoses on several nodes, with all problems."""
        ranked = sorted(parts, key=lambda part: _RANKS[part.health])
        if ranked[0].health is Health.PAUSED:
            return ranked[0]
        return replace(
            ranked[0],
            problems=_each_once(chain.from_iterable(part.problems for part in ranked)),
            failed=sum(part.failed for part in parts),
            delivered=sum(part.delivered for part in parts),
            dead=sum(part.dead for part in parts),
        )

    def for_customer(self) -> Diagnosis:
        """Return it without what is only the operator's to know."""
        shown = (
            Problem(OUR_SIDE, each.since) if each.reason.whose is Whose.SENDER else each
            for each in self.problems
        )
        problems = _each_once(replace(each, message=None) for each in shown)
        return replace(self, problems=problems, fault=None)


def full_name(tenant: str | None, name: str) -> str:
    """Name a subscription for an operator. Two tenants may use the same name."""
    return name if tenant in {None, EVERY_TENANT} else f"{tenant}/{name}"


def diagnose(signs: Signs) -> Diagnosis:
    """Decide a subscription's health."""
    if signs.pause:
        return Diagnosis(Health.PAUSED, (signs.pause,), signs.name, signs.tenant)
    now, failure = signs.now, signs.failure
    failed, delivered, dead = _add_up(signs.minutes, now)
    failed_at = failure.since if failure else None
    is_broken = _is_broken(signs)
    has_succeeded = signs.succeeded_at is not None and all(
        at < signs.succeeded_at for at in (failed_at, signs.failing_since) if at
    )
    if is_broken:  # refusing takes no time, so the request of an earlier event may end after it
        has_succeeded = signs.is_overtaken
    is_down = (signs.failing_since is not None or is_broken) and not has_succeeded
    is_over = has_succeeded and (failed_at is None or now - failed_at >= QUIET)
    fails_often = failed > DEGRADED_SHARE * (failed + delivered)
    # One delivery that we lose is a problem, however many arrive.
    is_lost_by_us = bool(
        failure and failure.reason.whose is Whose.SENDER and signs.is_dead
        and failed_at and now - failed_at < RECOVERY
    )  # fmt: skip
    waits = [each for each in signs.waits if _counts(each, now)]
    is_stopped = is_down or any(each.reason.stops for each in waits)

    if (_mostly_fails(failed, delivered) and not is_over) or (is_stopped and not delivered):
        health = Health.FAILING
    elif _was_failing(signs) and not is_broken:
        health = Health.RECOVERING
    elif fails_often or is_lost_by_us or is_broken or waits:
        health = Health.DEGRADED
    else:
        return Diagnosis(Health.HEALTHY, (), signs.name, signs.tenant, failed, delivered, dead)

    causes = []
    if is_down or is_lost_by_us or is_broken or fails_often:
        is_past = health is Health.RECOVERING and is_over and not is_lost_by_us
        cause = failure if failure and not is_past else Problem(REASONS["failed"])
        causes = [replace(cause, since=(signs.failing_since or failed_at) if is_down else None)]
    problems = _ranked([*waits, *causes])
    theirs = [one for one in problems if one.reason.whose is Whose.RECEIVER and one.reason.stops]
    return Diagnosis(
        health, problems, signs.name, signs.tenant, failed, delivered, dead,
        fault=theirs[0] if _persists(signs, health, theirs, is_down=is_down) else None,
    )  # fmt: skip


def _is_broken(signs: Signs) -> bool:
    """Return whether an expression has sent an event to the DLQ, where it still is."""
    failure = signs.failure
    return bool(failure and signs.is_dead and failure.reason.code in EXPRESSION_ERRORS)


def _add_up(minutes: Iterable[Minute], until: datetime) -> tuple[int, int, int]:
    """Return the failures, successes and dead letters of the ``RECENT`` minutes up to a time."""
    since = (until - RECENT).replace(second=0, microsecond=0)
    chosen = [each for each in minutes if since <= each.at <= until]
    return (
        sum(each.failed for each in chosen),
        sum(each.delivered for each in chosen),
        sum(each.dead for each in chosen),
    )


def _mostly_fails(failed: int, delivered: int) -> bool:
    return failed > 0 and failed >= FAILING_SHARE * (failed + delivered)


def _was_failing(signs: Signs) -> bool:
    since = signs.now - RECOVERY
    return (signs.recovered_at or since) > since or any(
        each.failed and each.at > since and _mostly_fails(*_add_up(signs.minutes, each.at)[:2])
        for each in signs.minutes
    )


def _counts(wait: Problem, now: datetime) -> bool:
    return wait.reason.end is not End.ITSELF or now - (wait.since or now) >= LATE


def _ranked(problems: Sequence[Problem]) -> Sequence[Problem]:
    """Put what stops deliveries first. Workers are to blame for a delay only if nothing else is."""
    others = [each for each in problems if each.reason.code != "busy"]
    return _each_once(sorted(others or problems, key=lambda each: not each.reason.stops))


def _each_once(problems: Iterable[Problem]) -> Sequence[Problem]:
    first: dict[str, Problem] = {}
    for each in problems:
        first.setdefault(each.reason.code, each)
    return tuple(first.values())


def _persists(signs: Signs, health: Health, theirs: Sequence[Problem], *, is_down: bool) -> bool:
    """Return whether the receiver's failures go on. Those of our own events are left out."""
    if not theirs:
        return False
    failed, delivered, dead = _add_up(signs.minutes, signs.now)
    is_held = any(each.reason.source is Source.RELEASE for each in theirs)
    if dead or (health is Health.FAILING and (is_held or failed + delivered >= MANY)):
        return True
    if not (is_down and signs.failure) or signs.is_own:
        return False
    latest = signs.failure.since or signs.now
    has_recurred = latest - (signs.failing_since or latest) >= RECENT
    return signs.is_retrying or has_recurred or _is_broken(signs)


def diagnose_tenants(
    tenants: Iterable[Tenant], subscriptions: Iterable[Diagnosis]
) -> dict[str, Diagnosis]:
    """Return the health of each tenant that was not removed: the worst of its subscriptions'."""
    owned: defaultdict[str | None, list[Diagnosis]] = defaultdict(list)
    for each in subscriptions:
        owned[each.tenant].append(each)
    return {one.id: _of_tenant(one, owned[one.id]) for one in tenants if not one.removed_at}


def _of_tenant(tenant: Tenant, parts: Sequence[Diagnosis]) -> Diagnosis:
    # A tenant is paused only if nothing is sent to it. One paused endpoint of two degrades it.
    if tenant.paused_reason:
        return Diagnosis(Health.PAUSED, (Problem(REASONS["tenant_paused"]),))
    if any(part.health is not Health.PAUSED for part in parts):
        parts = [
            replace(part, health=Health.DEGRADED) if part.health is Health.PAUSED else part
            for part in parts
        ]
    return Diagnosis.merged(parts) if parts else Diagnosis()


@dataclass(frozen=True, slots=True)
class Survey:
    """The subscriptions that are neither healthy nor paused.

    Attributes:
        estimates: how many more have each health and each reason, if not all were examined.
    """

    found: Mapping[UUID, Diagnosis] = field(default_factory=dict)
    estimates: Counter[str] = field(default_factory=Counter)

    def having(self, health: Health) -> list[UUID]:
        """Return those of a health, with the most dead letters and failures first."""
        rows = [(id_, each) for id_, each in self.found.items() if each.health is health]
        rows.sort(key=lambda row: (-row[1].dead, -row[1].failed, row[1].name, row[0]))
        return [id_ for id_, _ in rows]

    def ranked(self) -> list[UUID]:
        """Return all, in the order of ``Health``."""
        return [id_ for health in Health for id_ in self.having(health)]

    def count(self) -> Counter[str]:
        """Count subscriptions by health and by the code of each reason, estimates included."""
        return count_words(self.found.values()) + self.estimates

    def by_reason(self) -> Mapping[Reason, Sequence[tuple[Diagnosis, Problem]]]:
        """Group the problems by reason."""
        groups: dict[Reason, list[tuple[Diagnosis, Problem]]] = {}
        for each in self.found.values():
            for problem in each.problems:
                groups.setdefault(problem.reason, []).append((each, problem))
        return groups


def count_words(diagnoses: Iterable[Diagnosis]) -> Counter[str]:
    """Count diagnoses by health and by the code of each reason."""
    return Counter(
        word
        for each in diagnoses
        for word in {each.health, *(problem.reason.code for problem in each.problems)}
    )

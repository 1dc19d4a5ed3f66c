"""The success rate of a period, and what could make it look better than it is."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any, Final, NamedTuple

from flask import g, url_for

from fencepost.dashboard.context import ctx
from fencepost.dashboard.ui.periods import StatisticsPageParams, describe_window, known_since
from fencepost.dashboard.ui.presentation import format_time_to_minute
from fencepost.dashboard.ui.window import NOTHING_PICKED
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.states import UNFINISHED
from fencepost.health.diagnosis import HealthDiagnosis, is_wait_too_long
from fencepost.health.incidents import HealthStatus
from fencepost.models import MAX_ROWS_COUNTED
from fencepost.stats.figures import TimeWindow
from fencepost.stats.outcomes import Outcomes
from fencepost.store.history.deliveries import count_in_time
from fencepost.store.statistics.backlog import BacklogCounts
from fencepost.store.statistics.figures import read_rolled_up_until
from fencepost.store.statistics.outcomes import read_outcomes

_MAX_HARMLESS_RETRY_SHARE: Final = 0.001  # so few could not change the rate that is shown


class Unended(NamedTuple):
    """Deliveries or events that the rate does not include."""

    name: str
    total: int
    words: str
    url: str


@dataclass(frozen=True, slots=True)
class SuccessTile:
    """The first tile.

    Attributes:
        outcomes: None if no part of the period is known.
        is_in_doubt: something waits that is more than the usual requests under way.
        counted_until: when the counting stopped, if it is behind.
    """

    outcomes: Outcomes | None
    since: datetime  # the start of what is counted
    failed_url: str
    unended: Sequence[Unended]
    is_in_doubt: bool
    counted_until: datetime | None
    explanation: str


def read_success_tile(
    period: StatisticsPageParams, standing: BacklogCounts, *, is_obstructed: bool
) -> SuccessTile:
    """Load the tile. What waits now matters only to a period that has not ended."""
    window = known_since().counted_part_of(period.window)
    outcomes = read_outcomes(ctx.conn, window, period.sub, tenant=period.effective_tenant)
    in_view = period.filter_of_view
    until = window.until if period.has_ended else None
    in_period = replace(in_view, since=window.since, until=until)
    open_url = _list_url(replace(in_period, outcome=("open",)))
    unended = [Unended("open", outcomes.open, "still retrying or waiting", open_url)]
    is_in_doubt = is_rate_in_doubt(period, outcomes, standing, is_obstructed=is_obstructed)
    if not period.has_ended:
        if standing.unfinished:
            unended.append(_count_earlier(replace(in_view, until=window.since)))
        if is_in_doubt:
            url = url_for("overview.longest_waiting", tenant=period.tenant, sub=period.sub)
            unended.append(Unended("unsent", standing.in_outbox, "awaiting fan-out", url))
    as_of = read_rolled_up_until(ctx.conn)
    is_behind = _is_long_ago(as_of) and (as_of < window.until or outcomes.open > 0)
    return SuccessTile(
        outcomes=outcomes if window.length else None,
        since=window.since,
        failed_url=_list_url(replace(in_period, outcome=("failed",))),
        unended=[each for each in unended if each.total],
        is_in_doubt=is_in_doubt or is_behind,
        counted_until=as_of if is_behind else None,
        explanation=_explain(period.window, window),
    )


def is_rate_in_doubt(
    period: StatisticsPageParams,
    outcomes: Outcomes,
    standing: BacklogCounts,
    *,
    is_obstructed: bool,
) -> bool:
    """Return whether more waits than the usual requests under way."""
    if period.has_ended:
        return outcomes.open > 0
    return _is_stuck(standing, outcomes) or (is_obstructed and standing.total > 0)


def is_listed_rate_in_doubt(
    period: StatisticsPageParams, outcomes: Outcomes, due: int, diagnosis: HealthDiagnosis | None
) -> bool:
    """Return the same for a list of tenants, where health stands in for each one's backlog."""
    if period.has_ended:
        return outcomes.open > 0
    is_healthy = diagnosis is not None and diagnosis.health is HealthStatus.HEALTHY
    return outcomes.open + due > 0 and not is_healthy


def _is_stuck(standing: BacklogCounts, outcomes: Outcomes) -> bool:
    is_stopped = standing.paused + standing.down + standing.on_hold > 0
    is_retrying = standing.sleeping > outcomes.deliveries * _MAX_HARMLESS_RETRY_SHARE
    return is_stopped or is_retrying or _is_long_ago(standing.oldest_due_at)


def _is_long_ago(at: datetime | None) -> bool:
    return at is not None and is_wait_too_long((g.now - at).total_seconds())


def _count_earlier(scope: DeliveryFilter) -> Unended:
    scope = replace(scope, state=tuple(UNFINISHED))
    total = count_in_time(ctx.conn, scope, MAX_ROWS_COUNTED).count
    return Unended("earlier", total, "waiting from before this period", _list_url(scope))


def _list_url(scope: DeliveryFilter) -> str:
    """The list's period is not the person's choice, so other pages must not get it."""
    params: dict[str, Any] = scope.to_params()
    return url_for("deliveries.index", **params, picked=NOTHING_PICKED)


def _explain(asked: TimeWindow, counted: TimeWindow) -> str:
    known_from = known_since().counts
    if asked.since < known_from:
        return f"The success rate is not known before {format_time_to_minute(known_from)}."
    if counted.since < asked.since or counted.until > asked.until:
        return (
            f"The success rate is kept by the day in UTC, so it is of {describe_window(counted)}."
        )
    return ""

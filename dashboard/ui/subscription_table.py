"""The table of subscriptions with their statistics, for their list, the overview and tenants."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final
from uuid import UUID

from flask import g
from sqlalchemy import ColumnElement, Select, select

from fencepost import operations as ops
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.models import Subscription as SubscriptionRow
from fencepost.dashboard.db.models import Tenant, count_rows, db, equals_any_id
from fencepost.dashboard.ui.names import (
    is_shown_with_text,
    load_tenant_names,
    select_subscription_ids,
)
from fencepost.dashboard.ui.periods import StatisticsPageParams
from fencepost.health.diagnosis import HealthDiagnosis, UnhealthySubscriptions
from fencepost.health.incidents import HealthStatus
from fencepost.models import MAX_ROWS_COUNTED
from fencepost.stats.figures import (
    DURATION_KINDS_IN_SEGMENT,
    END_TO_END_DURATION_NAME,
    DeliveryMetrics,
    Percentiles,
    TimeWindow,
)
from fencepost.store.statistics import backlog, endpoints
from fencepost.store.statistics.figures import (
    NO_DURATIONS_OR_DLQ_REASONS,
    read_metrics_by_subscription,
)

MAX_UNPAGED_SUBSCRIPTIONS: Final = 100  # subscriptions listed in the sort orders that are not paged
# Sorting by a metric considers only this many subscriptions, taken in name order, plus those that
# are least healthy or have the most deliveries due.
_MAX_METRIC_SORT_CANDIDATES: Final = 1_000


@dataclass(frozen=True, slots=True)
class SubscriptionTableRow:
    """A subscription and its statistics."""

    id: UUID
    name: str
    endpoint_masked: str
    state: str
    tenant: str | None
    certificate_expires_at: datetime | None
    is_failing: bool
    figures: DeliveryMetrics
    total: Percentiles | None  # percentiles of the end-to-end delivery time
    standing: backlog.SubscriptionBacklog
    failure: endpoints.SubscriptionLastFailure | None  # the subscription's most recent failure
    streak: endpoints.FailureStreak
    diagnosis: HealthDiagnosis | None = None


@dataclass(frozen=True, slots=True)
class SubscriptionTable:
    """The rows to show, out of ``total`` matching subscriptions (capped or estimated)."""

    rows: Sequence[SubscriptionTableRow]
    total: int
    sort: str

    @property
    def is_truncated(self) -> bool:
        """Whether some subscriptions are not shown."""
        return len(self.rows) < self.total


def read_subscription_table(
    period: StatisticsPageParams,
    *,
    sort: str = "failing",
    state: str | None = None,
    name: str | None = None,
    metadata: Mapping[str, str] | None = None,
    limit: int,
) -> SubscriptionTable:
    """Load the table of subscriptions."""
    survey = ops.health.find_unhealthy_subscriptions(ctx, period.effective_tenant, period.sub)
    worst = survey.ids_worst_first()
    unexamined = 0
    if state and state != HealthStatus.PAUSED:
        worst = survey.ids_with_health(HealthStatus(state))
        unexamined = 0 if name or metadata else survey.estimates[state]
    query = _select_ids_by_list_filter(period, state, name, worst)
    if metadata:
        query = query.where(SubscriptionRow.metadata_.contains(metadata))
    if sort == "waiting":
        due = backlog.count_due_by_subscription(ctx.conn, tenant=g.actor.tenant)
        worst = [each.id for each in due]
    # Cutting ``worst`` to ``limit`` is safe only when no list filter can remove any of them later.
    if sort == "failing" and not (name or metadata) and state != HealthStatus.PAUSED:
        worst = worst[:limit]
    if sort in {"failing", "waiting", "name"}:
        candidate_ids, total = _candidate_ids_and_match_count(
            query, limit, worst[:_MAX_METRIC_SORT_CANDIDATES]
        )
    else:
        candidate_ids, total = _candidate_ids_and_match_count(
            query, _MAX_METRIC_SORT_CANDIDATES, worst[:MAX_UNPAGED_SUBSCRIPTIONS]
        )
    ids = _sort_ids_by_metric(candidate_ids, sort, worst, period)[:limit]
    return SubscriptionTable(read_table_rows(ids, period, survey), total + unexamined, sort)


def _select_ids_by_list_filter(
    period: StatisticsPageParams, state: str | None, name: str | None, ids_in_state: Sequence[UUID]
) -> Select[Any]:
    query = select_subscription_ids(period.effective_tenant)
    if name:
        query = query.where(is_shown_with_text(name))
    if period.sub is not None:
        query = query.where(SubscriptionRow.id == period.sub)
    if state == "paused":
        query = query.where(_is_paused_sql_condition())
    elif state:
        query = query.where(equals_any_id(SubscriptionRow.id, ids_in_state[: MAX_ROWS_COUNTED + 1]))
    return query


def _is_paused_sql_condition() -> ColumnElement[bool]:
    """Return the condition that a subscription is paused or off, or its tenant is paused."""
    paused = select(Tenant.id).where(Tenant.paused_reason.is_not(None), Tenant.removed_at.is_(None))
    return SubscriptionRow.state.in_(("paused", "off")) | SubscriptionRow.tenant.in_(paused)


def _candidate_ids_and_match_count(
    query: Select[Any], maximum: int, worst: Sequence[UUID]
) -> tuple[Sequence[UUID], int]:
    """Return the first matching ids by name plus those among ``worst``, and the total count."""
    by_name = query.order_by(SubscriptionRow.name, SubscriptionRow.id)
    ids = list(db.session.scalars(by_name.limit(maximum)))
    if len(ids) < maximum:
        return ids, len(ids)
    ids += db.session.scalars(by_name.where(equals_any_id(SubscriptionRow.id, worst)))
    return list(dict.fromkeys(ids)), count_rows(query)


def _sort_ids_by_metric(
    ids: Sequence[UUID], sort: str, worst: Sequence[UUID], period: StatisticsPageParams
) -> Sequence[UUID]:
    """Sort ids that are in name order by a metric: worst first, missing values last."""
    scores: Mapping[UUID, float | None]
    match sort:
        case "failing" | "waiting":
            scores = {id_: len(worst) - rank for rank, id_ in enumerate(worst)}
        case "retry_rate":
            figures = read_metrics_by_subscription(
                ctx.conn,
                _kept_window(period),
                ids,
                of=NO_DURATIONS_OR_DLQ_REASONS,
                tenant=period.effective_tenant,
            )
            scores = {id_: each.retry_rate for id_, each in figures.items()}
        case "p95":
            figures = read_metrics_by_subscription(
                ctx.conn,
                _kept_window(period),
                ids,
                of=DURATION_KINDS_IN_SEGMENT[END_TO_END_DURATION_NAME],
                tenant=period.effective_tenant,
            )
            totals = {
                id_: each.percentiles_of_segment(END_TO_END_DURATION_NAME)
                for id_, each in figures.items()
            }
            scores = {id_: total.p95_ms for id_, total in totals.items() if total}
        case "dlq":
            backlogs = backlog.read_subscription_backlogs(ctx.conn, ids, tenant=g.actor.tenant)
            scores = {id_: each.dead for id_, each in backlogs.items()}
        case _:
            return ids

    def sort_key(id_: UUID) -> float:
        score = scores.get(id_)
        return 1.0 if score is None else -score

    return sorted(ids, key=sort_key)


def read_table_rows(
    ids: Sequence[UUID], period: StatisticsPageParams, survey: UnhealthySubscriptions | None
) -> Sequence[SubscriptionTableRow]:
    """Load the rows of these subscriptions, in the same order."""
    conn = ctx.conn
    figures = read_metrics_by_subscription(
        conn,
        _kept_window(period),
        ids,
        of=DURATION_KINDS_IN_SEGMENT[END_TO_END_DURATION_NAME],
        tenant=period.effective_tenant,
    )
    backlogs = backlog.read_subscription_backlogs(conn, ids, tenant=g.actor.tenant)
    failures = endpoints.read_last_failures(conn, ids)
    streaks = endpoints.read_failure_streaks(conn, ids)
    query = select(
        SubscriptionRow.id,
        SubscriptionRow.name,
        SubscriptionRow.endpoint_masked,
        SubscriptionRow.state,
        SubscriptionRow.tenant,
        SubscriptionRow.certificate_expires_at,
    ).where(equals_any_id(SubscriptionRow.id, ids))
    row_by_id = {row.id: row for row in db.session.execute(query)}
    load_tenant_names(row.tenant for row in row_by_id.values())
    diagnoses = survey.found if survey else {}
    healths = {id_: diagnoses[id_] for id_ in row_by_id if id_ in diagnoses}
    undiagnosed_ids = [id_ for id_ in ids if id_ not in healths]
    healths |= ops.health.read_subscription_health(
        ctx, undiagnosed_ids, may_wait=not survey or bool(survey.estimates)
    )
    rows = [row_by_id[id_] for id_ in ids if id_ in row_by_id]
    return [
        SubscriptionTableRow(
            *row,
            is_failing=row.id in healths and healths[row.id].health is HealthStatus.FAILING,
            figures=figures[row.id],
            total=figures[row.id].percentiles_of_segment(END_TO_END_DURATION_NAME),
            standing=backlogs[row.id],
            failure=failures.get(row.id),
            streak=streaks[row.id],
            diagnosis=healths.get(row.id),
        )
        for row in rows
    ]


def _kept_window(period: StatisticsPageParams) -> TimeWindow:
    return (period.kept or period).window

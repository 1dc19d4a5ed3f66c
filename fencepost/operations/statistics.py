"""Statistics of the whole fleet: the store's queries, run on each node and merged.

These functions visit the nodes themselves, so do not call them from code that runs once per node.
On a single database they just run the query.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from functools import partial
from itertools import chain
from operator import attrgetter
from typing import Any, Concatenate, Final, cast

from psycopg import Connection

from fencepost.health.alerts import Alert
from fencepost.health.failing_types import TypeSample
from fencepost.models import EndpointThrottling, MissingEncryptionKeyBacklog, TenantHealthStats
from fencepost.operations.context import OperationContext
from fencepost.stats.figures import DeliveryMetrics, TimeSeries
from fencepost.stats.trends import BacklogTrend
from fencepost.store.configuration import event_types, tenants
from fencepost.store.each_node import (
    EachNodeReader,
    earliest_time,
    latest_time,
    merge_node_mappings,
    sum_capped_counts,
)
from fencepost.store.health import alerts, diagnoses
from fencepost.store.installation.checks import is_any_worker_alive
from fencepost.store.sending.refused_rows import RefusedRowGroup, read_refused_row_groups
from fencepost.store.sending.settlements import read_missing_encryption_keys
from fencepost.store.sending.workers import read_endpoint_slowdowns
from fencepost.store.statistics import backlog, endpoints, failing_types, figures, trends


def make_node_query_runner(
    ctx: OperationContext, tenant: str | None = None, *, timeout: str | None = None
) -> EachNodeReader:
    """Return a function that runs a query on a tenant's nodes, or on all nodes.

    ``timeout`` is the statement timeout.
    """
    if timeout is None:
        return lambda query: ctx.run_on_each_node(query, ctx.nodes_to_query(tenant))
    return lambda query: ctx.transact_on_each_node(
        query, ctx.nodes_to_query(tenant), timeout=timeout
    )


class QueryBatch:
    """A batch of queries that run together on each node when the first result is needed."""

    def __init__(self, ctx: OperationContext, tenant: str | None = None) -> None:
        self._run_on_each_node = make_node_query_runner(ctx, tenant)
        self._queries: list[Callable[[Connection[Any]], object]] = []
        self._results: list[Sequence[object]] = []  # for each query, the result from each node

    def add_query[**P, T](
        self, query: Callable[Concatenate[Connection[Any], P], T], *args: P.args, **kwargs: P.kwargs
    ) -> Callable[[], T]:
        """Add a store query to the batch. Return a function that gets its merged result."""
        index = len(self._queries)
        merge = _MERGE_FUNCTION_BY_QUERY[query]
        self._queries.append(lambda conn: query(conn, *args, **kwargs))

        def fetch_merged_result() -> T:
            if pending_queries := self._queries[len(self._results) :]:
                by_node = self._run_on_each_node(
                    lambda conn: [each(conn) for each in pending_queries]
                )
                self._results += zip(*by_node, strict=True)
            parts = self._results[index]
            merged = merge(parts) if len(parts) > 1 else parts[0]
            return cast("T", merged)

        return fetch_merged_result


def query_nodes_and_merge[**P, T](
    ctx: OperationContext,
    query: Callable[Concatenate[Connection[Any], P], T],
    *args: P.args,
    **kwargs: P.kwargs,
) -> T:
    """Run a store query on every node, and return the merged result."""
    return QueryBatch(ctx).add_query(query, *args, **kwargs)()


# Merge functions for result types without a merge method. Each gets two or more nodes' results.


def _merge_tenant_activity(parts: Sequence[TenantHealthStats]) -> TenantHealthStats:
    to_erase = [part.events_to_erase for part in parts if part.events_to_erase is not None]
    return TenantHealthStats(
        parts[0].endpoints,
        sum_capped_counts(part.backlog for part in parts),
        sum_capped_counts(part.dead_letters for part in parts),
        earliest_time(part.failing_since for part in parts),
        latest_time(part.last_success_at for part in parts),
        sum_capped_counts(to_erase) if to_erase else None,
    )


def _merge_endpoint_slowdowns(slowdowns: Sequence[EndpointThrottling]) -> EndpointThrottling:
    first = min(slowdowns, key=attrgetter("since"))
    return replace(first, share=min(each.share for each in slowdowns))


def _merge_counts_by_reason(
    key: Callable[[Any], Any],
    parts: Sequence[Sequence[MissingEncryptionKeyBacklog | RefusedRowGroup]],
) -> Sequence[MissingEncryptionKeyBacklog | RefusedRowGroup]:
    """Add up the rows that have the same reason, most frequent first."""

    def sum_node_counts(
        node_rows: Sequence[MissingEncryptionKeyBacklog | RefusedRowGroup],
    ) -> MissingEncryptionKeyBacklog | RefusedRowGroup:
        first = min(node_rows, key=attrgetter("since"))
        return replace(first, count=sum(each.count for each in node_rows))

    rows = merge_node_mappings(sum_node_counts, ({key(row): row for row in part} for part in parts))
    return sorted(rows.values(), key=lambda row: (-row.count, key(row)))


def _merge_and_sort_alerts(parts: Sequence[Sequence[Alert]]) -> Sequence[Alert]:
    def sort_key(row: Alert) -> tuple[bool, datetime, datetime]:
        return not row.closed_at, row.closed_at or row.opened_at, row.opened_at

    return sorted(chain(*parts), key=sort_key, reverse=True)


_MERGE_FUNCTION_BY_QUERY: Final[Mapping[Callable[..., Any], Callable[[Any], Any]]] = {
    alerts.list_alerts: _merge_and_sort_alerts,
    alerts.read_open_alerts: lambda parts: sorted(chain(*parts), key=attrgetter("opened_at")),
    backlog.count_fenced_writes: backlog.FencedWriteCount.merge_from_nodes,
    backlog.count_due_by_subscription: backlog.DueDeliveryCount.merge_from_nodes,
    is_any_worker_alive: any,
    backlog.read_backlog: backlog.BacklogCounts.merge_from_nodes,
    backlog.read_subscription_backlogs: partial(
        merge_node_mappings, backlog.SubscriptionBacklog.merge_from_nodes
    ),
    endpoints.read_subscription_health: partial(
        merge_node_mappings, endpoints.SubscriptionHealth.merge_from_nodes
    ),
    endpoints.read_last_failures: partial(merge_node_mappings, partial(max, key=attrgetter("at"))),
    endpoints.read_failure_streaks: partial(
        merge_node_mappings, endpoints.FailureStreak.merge_from_nodes
    ),
    diagnoses.survey_subscription_health: diagnoses.merge_health_surveys,
    event_types.list_catalogue_entries: event_types.merge_node_catalogues,
    failing_types.sample_types: TypeSample.merge_from_nodes,
    figures.read_counters_and_histograms: DeliveryMetrics.sum_of,
    figures.read_metrics_by_subscription: partial(merge_node_mappings, DeliveryMetrics.sum_of),
    figures.read_rollup_checksum: sum,
    figures.read_metrics_time_series: TimeSeries.sum_of,
    figures.read_series_by_subscription: partial(merge_node_mappings, DeliveryMetrics.sum_of),
    read_missing_encryption_keys: partial(_merge_counts_by_reason, attrgetter("why")),
    read_refused_row_groups: partial(_merge_counts_by_reason, attrgetter("step", "error")),
    read_endpoint_slowdowns: partial(merge_node_mappings, _merge_endpoint_slowdowns),
    tenants.read_health_and_erasure: _merge_tenant_activity,
    trends.list_overdue_deliveries: trends.merge_overdue_deliveries,
    trends.read_backlog_trend: BacklogTrend.sum_of,
}

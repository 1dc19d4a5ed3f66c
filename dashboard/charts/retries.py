"""The causes of a retry rate: whose retries they were, and what had failed before them."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from heapq import nlargest
from operator import attrgetter
from typing import Final

from flask import g

from fencepost import operations as ops
from fencepost.dashboard.context import ctx
from fencepost.dashboard.ui import presentation
from fencepost.dashboard.ui.counts import has_only_filters_of_statistics
from fencepost.dashboard.ui.tail import Share, list_url, name_causes
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.grouping import group_by
from fencepost.stats.figures import DeliveryMetrics

_MAX_CAUSES: Final = 5


@dataclass(frozen=True, slots=True)
class RetryCauses:
    """The retries of a period, by subscription and by the failure before them."""

    total: int
    who: Sequence[Share]  # empty where there is only one subscription to name
    why: Sequence[Share]


def summarize_retries(scope: DeliveryFilter) -> RetryCauses | None:
    """Return the causes of a list's retries, unless it has filters that the statistics lack."""
    if scope.counted != "retried":
        return None
    is_known = has_only_filters_of_statistics(replace(scope, failed_with=()))
    return read_retry_causes(scope) if is_known else None


def read_retry_causes(scope: DeliveryFilter, figures: DeliveryMetrics | None = None) -> RetryCauses:
    """Return the causes of the retries that a filter counts. Pass its ``figures`` if loaded."""
    total, by_failure = ops.counted.count_retries_by_cause(ctx, scope, g.now, figures)
    who: list[Share] = []
    if total and not scope.sub:
        tail = ops.counted.read_tail(ctx, scope, g.now)
        who = name_causes(scope, tail.causes)
    unknown = max(0, total - by_failure.total())
    # Customers have one name for all failures on our side.
    groups = group_by(by_failure, presentation.failure_label)
    why = [
        Share(
            label,
            sum(by_failure[each] for each in failures),
            list_url(replace(scope, failed_with=tuple(failures))),
            is_whole=not unknown,
        )
        for label, failures in groups.items()
    ]
    why = nlargest(_MAX_CAUSES, why, key=attrgetter("total"))
    if unknown:
        why.append(Share("Cause not recorded", unknown, None))
    return RetryCauses(total, who, why)

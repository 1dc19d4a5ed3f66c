"""Above the deliveries of a percentile: whose they are, and where their time went."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import takewhile
from typing import Any, NamedTuple

from flask import g, url_for

from fencepost import operations as ops
from fencepost.dashboard.context import ctx
from fencepost.dashboard.ui import presentation
from fencepost.dashboard.ui.counts import has_only_filters_of_statistics
from fencepost.dashboard.ui.log_filter import delivery_list_endpoint
from fencepost.dashboard.ui.names import subscription_names_by_id
from fencepost.deliveries.filters import DURATION_STATISTIC_NAMES, DeliveryFilter
from fencepost.deliveries.timeline import SegmentKind, Timeline
from fencepost.operations.counted import TailCause
from fencepost.stats.figures import END_TO_END_DURATION_NAME


class Share(NamedTuple):
    """A part of what a figure counted. ``url`` lists its deliveries."""

    name: str
    total: int
    url: str | None
    state: str | None = None  # where most of its time went
    is_whole: bool = True  # its list has no more than it counted


@dataclass(frozen=True, slots=True)
class TailSummary:
    """The subscriptions that have most of a tail."""

    title: str
    total: int
    rows: Sequence[Share]


def summarize_tail(scope: DeliveryFilter) -> TailSummary | None:
    """Return who is in a list's tail, unless the list has filters that the statistics lack."""
    if scope.counted not in DURATION_STATISTIC_NAMES or scope.min_ms is None:
        return None
    if not has_only_filters_of_statistics(replace(scope, min_ms=None)):
        return None
    tail = ops.counted.read_tail(ctx, scope, g.now)
    segment = presentation.METRIC_LABELS[scope.counted]
    is_end_to_end = scope.counted == END_TO_END_DURATION_NAME
    rows = [
        row._replace(state=_most_common_longest_state(each.sample) if is_end_to_end else segment)
        for row, each in zip(name_causes(scope, tail.causes), tail.causes, strict=True)
    ]
    title = f"{segment.capitalize()}: {presentation.format_duration_ms(scope.min_ms)} or more"
    return TailSummary(title if is_end_to_end else f"{title}, by stages", tail.total, rows)


def name_causes(scope: DeliveryFilter, causes: Sequence[TailCause]) -> list[Share]:
    """Name each subscription, and link to its part of a list."""
    names = subscription_names_by_id(
        {each.subscription_id for each in causes}, with_tenants=not g.actor.tenant
    )
    return [
        Share(names.get(sub, "A removed subscription"), total, list_url(replace(scope, sub=(sub,))))
        for sub, total, _ in causes
    ]


def list_url(scope: DeliveryFilter) -> str:
    """Return the address of the deliveries that match a filter."""
    params: dict[str, Any] = scope.to_params()
    return url_for(delivery_list_endpoint(), **params)


def _most_common_longest_state(sample: Sequence[Timeline]) -> str | None:
    states = Counter(map(_longest_state, sample))
    return max(states, key=states.__getitem__, default=None)


def _longest_state(timeline: Timeline) -> str:
    """Return the state in which a delivery spent most of the time until its first outcome."""
    durations = Counter[str]()
    for each in takewhile(lambda each: each.kind is not SegmentKind.PARKED, timeline.segments):
        if each.kind is not SegmentKind.FENCED:
            durations[presentation.timeline_segment_label(each)] += each.duration_ms
    return max(durations, key=durations.__getitem__)

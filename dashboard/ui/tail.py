"""Above the deliveries of a percentile: whose they are, and where their time went."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import takewhile
from typing import Any, NamedTuple

from flask import g, url_for

from fencepost import operations as ops
from fencepost.dashboard.context import ctx
from fencepost.dashboard.ui import presentation
from fencepost.dashboard.ui.filters import filter_to_query_params
from fencepost.dashboard.ui.names import subscription_names_by_id
from fencepost.deliveries.filters import DURATION_STATISTIC_NAMES, DeliveryFilter
from fencepost.deliveries.timeline import SegmentKind, Timeline
from fencepost.stats.figures import END_TO_END_DURATION_NAME


class TailRow(NamedTuple):
    """A subscription's part of a tail. ``url`` narrows the list to it."""

    name: str
    total: int
    state: str | None
    url: str


@dataclass(frozen=True, slots=True)
class TailSummary:
    """The subscriptions that have most of a tail."""

    title: str
    total: int
    rows: Sequence[TailRow]

    @property
    def others(self) -> int:
        """The part of all other subscriptions."""
        return self.total - sum(row.total for row in self.rows)


def summarize_tail(scope: DeliveryFilter) -> TailSummary | None:
    """Return who is in a list's tail, unless the list has filters that the statistics lack."""
    if scope.counted not in DURATION_STATISTIC_NAMES or scope.min_ms is None:
        return None
    others = replace(scope, sub=scope.sub[1:], tenant=scope.tenant[1:], since=None, until=None)
    if others != DeliveryFilter(counted=scope.counted, min_ms=scope.min_ms):
        return None
    tail = ops.counted.read_tail(ctx, scope, g.now)
    names = subscription_names_by_id(
        {each.subscription_id for each in tail.causes}, with_tenants=not g.actor.tenant
    )
    segment = presentation.METRIC_LABELS[scope.counted]
    is_end_to_end = scope.counted == END_TO_END_DURATION_NAME
    rows = []
    for sub, total, sample in tail.causes:
        state = _most_common_longest_state(sample) if is_end_to_end else segment
        narrowed: dict[str, Any] = filter_to_query_params(replace(scope, sub=(sub,)))
        url = url_for("deliveries.index", **narrowed)
        rows.append(TailRow(names.get(sub, "A removed subscription"), total, state, url))
    title = f"{segment.capitalize()}: {presentation.format_duration_ms(scope.min_ms)} or more"
    return TailSummary(title, tail.total, rows)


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

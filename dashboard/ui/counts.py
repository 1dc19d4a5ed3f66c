"""How many deliveries match a list's filter, and how often a figure counted them."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final
from uuid import UUID

from flask import g

from fencepost import operations as ops
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.database import current_request_connection
from fencepost.dashboard.ui import presentation
from fencepost.deliveries.filters import DURATION_STATISTIC_NAMES, DeliveryFilter
from fencepost.models import MAX_ROWS_COUNTED
from fencepost.stats.figures import END_TO_END_DURATION_NAME, TimeWindow
from fencepost.store.history.deliveries import count_in_time
from fencepost.store.statistics.figures import (
    NO_DURATIONS_OR_DLQ_REASONS,
    read_counters_and_histograms,
)
from fencepost.text import format_count_with_noun

_ESTIMATE_SIGNIFICANT_DIGITS: Final = 3  # an estimated match count is rounded to this many digits
_NOUNS_BY_FIGURE: Final = {
    **{
        name: ("stage", "stages")
        for name in DURATION_STATISTIC_NAMES
        if name != END_TO_END_DURATION_NAME
    },
    "delivered": ("success", "successes"),
    "failed": ("failed attempt", "failed attempts"),
    "dead": ("entry", "entries"),
    "replayed": ("replay", "replays"),
    "retried": ("retry", "retries"),
    "expired": ("expired lease", "expired leases"),
}
"""What is counted by each figure that can count a delivery more than once."""


@dataclass(frozen=True, slots=True)
class FilterMatchCount:
    """The number of rows that match a filter."""

    count: int  # MAX_ROWS_COUNTED + 1 means "more than MAX_ROWS_COUNTED"
    is_whole: bool  # False if the query gave up before it had examined every row
    # An estimate from the delivery statistics, if not all rows were counted.
    about: int | None = None
    figure: str | None = None  # the figure whose list this is, such as "152 retries"
    ids: Sequence[UUID] | None = None  # all matches, if they are few

    @property
    def as_sentence(self) -> str:
        """The count as a sentence."""
        if self.about is not None:
            return f"About {self.about:,} match."
        if self.count > MAX_ROWS_COUNTED:
            if self.figure:
                return f"{self.figure} in more than {MAX_ROWS_COUNTED:,} deliveries."
            return f"More than {MAX_ROWS_COUNTED:,} match."
        if not (self.count or self.is_whole):
            return "None found yet."
        at_least, reason = ("", "") if self.is_whole else ("at least ", " The count stopped early.")
        if self.figure:
            deliveries = format_count_with_noun(self.count, "delivery", "deliveries")
            return f"{self.figure} in {at_least}{deliveries}.{reason}"
        verb = "matches" if self.count == 1 else "match"
        return f"{at_least.capitalize()}{self.count:,} {verb}.{reason}"

    @property
    def as_short_label(self) -> str:
        """The count for a button, with a plus sign if there may be more."""
        text = presentation.format_capped_count(self.count, MAX_ROWS_COUNTED)
        return text if self.is_whole else f"{text}+"


def count_matching_deliveries(
    scope: DeliveryFilter, cap: int = MAX_ROWS_COUNTED
) -> FilterMatchCount:
    """Count the deliveries that match a filter. The count stops at ``cap + 1``, or after a second.

    Where it stops, the statistics supply the figure, if they can express the filter.
    """
    matches = count_in_time(current_request_connection(), scope, cap)
    is_cut = matches.count > MAX_ROWS_COUNTED or not matches.is_whole
    times = matches.times
    nouns = _NOUNS_BY_FIGURE.get(str(scope.counted))
    if is_cut or (nouns and matches.count and not times):  # a slow count leaves the times out
        times = _read_figure(scope)
    result = FilterMatchCount(matches.count, matches.is_whole, ids=matches.ids)
    if times and nouns:
        return replace(result, figure=format_count_with_noun(max(times, matches.count), *nouns))
    if not is_cut:
        return result
    about = times or _estimate_match_count(scope)
    return replace(result, about=about) if about and about >= matches.count else result


def has_only_filters_of_statistics(scope: DeliveryFilter) -> bool:
    """Return whether a figure's list has only a period, and at most one subscription and tenant."""
    others = replace(scope, sub=scope.sub[1:], tenant=scope.tenant[1:], since=None, until=None)
    return others == DeliveryFilter(counted=scope.counted)


def _read_figure(scope: DeliveryFilter) -> int:
    """Return what the statistics have for a figure's list, or 0 if they do not know."""
    plain = scope
    if scope.counted in DURATION_STATISTIC_NAMES:
        plain = replace(scope, min_ms=None)
    elif scope.retry_causes:
        plain = replace(scope, failed_with=())
    elif scope.counted not in _NOUNS_BY_FIGURE:
        return 0
    if not has_only_filters_of_statistics(plain):
        return 0
    return ops.counted.read_figure(ctx, scope, g.now)


def _estimate_match_count(scope: DeliveryFilter) -> int | None:
    """Estimate the count from the statistics, if they can express the filter."""
    if scope.since is None:
        # With no start time, the delivery statistics would also count deliveries since deleted.
        return None
    supported = DeliveryFilter(
        sub=scope.sub, tenant=scope.tenant[:1], since=scope.since, until=scope.until
    )
    if scope != supported:
        return None
    pinned = scope.with_absolute_times(g.now)
    window = TimeWindow(pinned.since, pinned.until or g.now)  # type: ignore[arg-type]  # now datetimes
    tenant = next(iter(scope.tenant), g.actor.tenant)
    subs: Sequence[UUID | None] = scope.sub or (None,)
    conn = current_request_connection()
    count = sum(
        read_counters_and_histograms(
            conn, window, sub, of=NO_DURATIONS_OR_DLQ_REASONS, tenant=tenant
        ).received
        for sub in subs
    )
    return round(count, _ESTIMATE_SIGNIFICANT_DIGITS - len(str(count)))

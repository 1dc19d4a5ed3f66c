"""The charts of a page of figures: what is counted, and how it is called."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import cached_property
from types import MappingProxyType
from typing import Final

from fencepost.dashboard import presentation
from fencepost.dashboard.charts import lines_and_bars
from fencepost.dashboard.charts.lines_and_bars import Bars, Lines
from fencepost.dashboard.database import connection
from fencepost.dashboard.periods import Period
from fencepost.deliveries.models import SILENT_AFTER
from fencepost.deliveries.timeline import SegmentKind
from fencepost.stats.figures import MEASURES, TOTAL, Figures, Percentiles, TimeSeries
from fencepost.stats.histograms import RELATIVE_ERROR
from fencepost.store.backlog import (
    DEATH_WINDOW,
    FIRST_TRY_WINDOW,
    LEAST_ATTEMPTS,
    LEAST_SHARE,
    NEWEST,
)
from fencepost.store.figures import read_course, read_figures
from fencepost.store.workers import LATE_AFTER

ENOUGH: Final = 20
"""Of fewer durations, the 95th and the 99th percentile are the longest one, whatever it was."""

OUTCOMES: Final[Mapping[str, str]] = MappingProxyType(
    {"delivered": "delivered", "failed": "failed, tried again", "dead": "to the DLQ"}
)
PERCENTILES: Final[Mapping[str, str]] = MappingProxyType({"p50": "p50", "p95": "p95", "p99": "p99"})
RETRIES: Final[Mapping[str, str]] = MappingProxyType({"retries": "retry rate"})

SEGMENTS: Final[Mapping[str, str]] = MappingProxyType(
    {kind: presentation.SEGMENTS[kind].label for kind in SegmentKind if kind in MEASURES}
    | {TOTAL: "from being received to the end"}
)

_MARKS: Final[Mapping[float, str]] = MappingProxyType(
    {
        0.1: "0.1 ms", 1: "1 ms", 10: "10 ms", 100: "100 ms", 1e3: "1 s", 1e4: "10 s", 6e4: "1 m",
        6e5: "10 m", 3.6e6: "1 h", 3.6e7: "10 h", 3.6e8: "4 d", 3.6e9: "42 d", 3.6e10: "1 y",
    }
)  # fmt: skip


class Charts:
    """The charts of a period, read when a template draws the first.

    Args:
        period: which stretch of time, and of what.
    """

    def __init__(self, period: Period) -> None:
        self._period = period

    @cached_property
    def course(self) -> TimeSeries:
        """Read the period as a whole, and step by step the segment that is drawn."""
        conn, period = connection(), self._period
        told = read_course(
            conn, period.window, period.step, period.sub, begins_at=period.drawn.since,
            of=MEASURES[period.seg],
        )  # fmt: skip
        return replace(told, whole=read_figures(conn, period.window, period.sub))

    @cached_property
    def outcomes(self) -> Bars:
        """Draw how many attempts and claims ended how."""
        return lines_and_bars.stack(
            [(at, _outcomes(figures)) for at, figures in self.course.steps],
            keys=OUTCOMES,
            step=self._period.step,
            until=self._period.window.until,
        )

    @cached_property
    def durations(self) -> Lines:
        """Draw how long the chosen segment took."""
        slots = []
        for at, figures in self.course.steps:
            found = figures.percentiles_of(self._period.seg)
            slots.append((at, percentile_values(found), found.count if found else 0))
        values = [value for _, each, _ in slots for value in each.values() if value is not None]
        return lines_and_bars.trace(
            slots,
            keys=PERCENTILES,
            step=self._period.step,
            scale=lines_and_bars.logarithmic(values, named=_MARKS),
            write=presentation.measured,
        )

    @cached_property
    def retries(self) -> Lines:
        """Draw which share of the attempts were retries."""
        return lines_and_bars.trace(
            [
                (at, {"retries": figures.retry_rate}, figures.ended)
                for at, figures in self.course.steps
            ],
            keys=RETRIES,
            step=self._period.step,
            scale=lines_and_bars.linear(1, write=lambda share: f"{100 * share:.0f} %"),
            write=presentation.percent,
        )

    @property
    def figures(self) -> Figures:
        """Give the period as a whole."""
        return self.course.whole


def percentile_values(found: Percentiles | None) -> Mapping[str, float | None]:
    """Give what can be said of durations: of too few, no high percentile."""
    if found is None:
        return dict.fromkeys(PERCENTILES)
    has_enough = found.count >= ENOUGH
    return {
        "p50": found.p50_ms,
        "p95": found.p95_ms if has_enough else None,
        "p99": found.p99_ms if has_enough else None,
    }


def _outcomes(figures: Figures) -> Mapping[str, int]:
    return {
        "delivered": figures.delivered,
        "failed": figures.set_back,
        "dead": figures.dead,
    }


# What each figure means, in the words that stand beside it.

DEFINITIONS: Final[Mapping[str, str]] = MappingProxyType(
    {
        "delivered": "Deliveries that were acknowledged in this period, for each minute of it "
        "since there is a subscription.",
        "first_try": "Of the deliveries whose first attempt ended in this period, the share that "
        "this attempt delivered. The change is from the period of the same length before.",
        "waiting": "Due now, and in no worker's hands. Held are those of them whose subscription "
        "is paused; the oldest is the one that fell due first, held ones aside.",
        "sleeping": "Not due yet: mostly waiting for another try.",
        "in_flight": "In a worker's hands: claimed, or with the request out. p95 is how long "
        "requests took that ended in this period.",
        "fenced": "Writes of workers that had lost their lease, refused in the last hour.",
        "dlq": "Dead letters that nobody discarded. In brackets those of them that came in the "
        "last hour.",
        "workers": f"Alive is who reported within {LATE_AFTER.seconds} s, late within "
        f"{SILENT_AFTER.seconds} s, silent who did not and was there in the last hour.",
        "failing": f"A subscription fails when something of it came into the DLQ in the last "
        f"{DEATH_WINDOW.seconds // 60} minutes and is still there, or when less than "
        f"{LEAST_SHARE:.0%} of the first attempts of the last {FIRST_TRY_WINDOW.seconds // 60} "
        f"minutes delivered, given at least {LEAST_ATTEMPTS} attempts.",
        "retry_rate": "Of the attempts that ended in this period, the share that were not their "
        "delivery's first.",
        "tries": "Attempts that ended in this period, for each delivery that was acknowledged or "
        "came into the DLQ in it.",
        "p95": "95 of 100 deliveries that ended in this period took no longer, from being received "
        f"to the end; within {RELATIVE_ERROR:.0%}.",
        "last_error": f"The last failure among the newest {NEWEST} deliveries that failed and "
        "the newest dead letter.",
        "outcomes": "Attempts by how they ended, at the time when they did. Failures after which "
        "a delivery is tried again stand apart from those that end in the DLQ.",
        "percentiles": "How long each visit took that ended in this period, within "
        f"{RELATIVE_ERROR:.0%}. Of fewer than {ENOUGH}, high percentiles say nothing.",
    }
)

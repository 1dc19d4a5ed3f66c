"""The time axis of a waterfall, either linear or with long idle periods shortened."""

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from math import inf
from typing import Final

from fencepost.dashboard.ui import presentation

TimeIntervalMs = tuple[int, int]

# An idle period that is cut from the axis is drawn this wide, however long it lasted.
_BREAK_WIDTH_PERCENT: Final = 5.0
_MAX_TOTAL_BREAKS_PERCENT: Final = 45.0
# A period in which no delivery is worked on can be cut if it lasts over this many times the total
# time in which any is.
IDLE_RATIO_FOR_AXIS_BREAK: Final = 3
_TARGET_TICK_COUNT: Final = 5
_CHARACTER_WIDTH_PERCENT: Final = 2.3  # of a label on a phone, where the axis is shortest
_TICK_SPACING_CHOICES_MS: Final = tuple(
    [base * 10**power for power in range(4) for base in (1, 2, 5)]
    + [seconds * 1000 for seconds in (10, 15, 30)]
    + [minutes * 60_000 for minutes in (1, 2, 5, 10, 15, 30)]
    + [hours * 3_600_000 for hours in (1, 2, 3, 6, 12)]
    + [days * 86_400_000 for days in (1, 2, 5, 10, 30, 90, 365)]
)


@dataclass(frozen=True, slots=True)
class WaterfallTick:
    """A labelled position on the axis."""

    x: float
    label: str


@dataclass(frozen=True, slots=True)
class AxisBreak:
    """An interval that is not drawn to scale."""

    x: float
    width: float
    took: str


class WaterfallTimeAxis:
    """Maps milliseconds to positions from 0 to 100.

    ``breaks`` are sorted, disjoint intervals that each get a fixed width instead of being to scale.
    """

    def __init__(self, start: int, end: int, cuts: Sequence[TimeIntervalMs] = ()) -> None:
        self.start = start
        self.end = max(end, start + 1)
        self._cuts = [
            (max(a, start), min(b, self.end)) for a, b in cuts if a < self.end and b > start
        ]
        width = 0.0
        if self._cuts:
            width = min(_BREAK_WIDTH_PERCENT, _MAX_TOTAL_BREAKS_PERCENT / len(self._cuts))
        scaled_ms = self.end - self.start - sum(b - a for a, b in self._cuts)
        if not scaled_ms:
            width = 100.0 / len(self._cuts)
        self._percent_per_ms = (100.0 - width * len(self._cuts)) / scaled_ms if scaled_ms else 0.0
        self._times = [self.start, *(time for cut in self._cuts for time in cut), self.end]
        self._positions = [0.0]
        for n, (a, b) in enumerate(pairwise(self._times)):
            is_cut = n % 2 and b > a  # intervals to scale and cuts alternate
            length = width if is_cut else (b - a) * self._percent_per_ms
            self._positions.append(self._positions[-1] + length)
        self._break_width = width

    def x_percent(self, time: int) -> float:
        """Return the position of a time, in percent."""
        time = min(max(time, self.start), self.end)
        after = min(bisect_right(self._times, time), len(self._times) - 1)
        before = max(after - 1, 0)
        span = self._times[after] - self._times[before]
        share = (time - self._times[before]) / span if span else 1.0
        gap = self._positions[after] - self._positions[before]
        return round(self._positions[before] + share * gap, 3)

    def bar_growth_percent_per_second(self, time: int) -> float:
        """Return how fast a bar that ends at ``time`` grows; zero where the axis is shortened."""
        is_cut = any(a < time <= b for a, b in self._cuts)
        return 0.0 if is_cut else round(self._percent_per_ms * 1000, 6)

    @property
    def breaks(self) -> Iterator[AxisBreak]:
        """The intervals that are not to scale."""
        for a, b in self._cuts:
            yield AxisBreak(
                self.x_percent(a),
                round(self._break_width, 3),
                presentation.format_duration_ms(b - a),
            )

    @property
    def ticks(self) -> Iterator[WaterfallTick]:
        """As many ticks at round times as fit, away from the intervals that are not to scale."""
        full_width_ms = 100.0 / self._percent_per_ms if self._percent_per_ms else 0.0
        step = next(
            (
                each
                for each in _TICK_SPACING_CHOICES_MS
                if each * _TARGET_TICK_COUNT >= full_width_ms
            ),
            _TICK_SPACING_CHOICES_MS[-1],
        )
        past_the_end = (100.0, inf)
        taken = [*((cut.x, cut.x + cut.width) for cut in self.breaks), past_the_end]
        last_label = None
        for time in self._tick_candidates(step):
            x = self.x_percent(time)
            label = presentation.format_time_axis_label(time)
            half_width = len(label) * _CHARACTER_WIDTH_PERCENT / 2
            left, right = x - half_width, x + half_width
            is_clear = all(right < a or b < left for a, b in taken)
            # After a long break, the step is finer than the labels.
            if is_clear and label != last_label:
                yield WaterfallTick(x, label)
                taken.append((left, right))
                last_label = label

    def _tick_candidates(self, step: int) -> Iterator[int]:
        """Yield the start of each uncut interval and the multiples of ``step`` in it."""
        for a, b in list(pairwise(self._times))[::2]:
            if b > a:
                yield a
            yield from range((a // step + 1) * step, b, step)


def subtract_intervals(
    intervals: Iterable[TimeIntervalMs], busy: Sequence[TimeIntervalMs]
) -> Iterator[TimeIntervalMs]:
    """Subtract the ``busy`` intervals from ``intervals``."""
    for start, end in intervals:
        at = start
        for a, b in sorted(busy):
            if b <= at or a >= end:
                continue
            if a > at:
                yield at, a
            at = max(at, b)
        if at < end:
            yield at, end

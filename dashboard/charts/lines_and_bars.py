"""Geometry of line and bar charts. Positions are in percent, with y measured from the top."""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import groupby
from typing import Final

from fencepost.deliveries.filters import format_time_bound
from fencepost.stats.figures import MINUTE, TimeWindow, round_up_to_period
from fencepost.stats.periods import Steps

_ONE_DAY: Final = timedelta(days=1)
_MIN_BAR_HEIGHT_PERCENT: Final = (
    1.2  # percent of the chart's height, so that small values stay visible
)
# The parts of the y axis above and below zero each span at least this fraction of the data's range.
_MIN_EXTENT_FROM_ZERO_FRACTION: Final = 0.08
_SPLIT_PERCENT: Final = 70  # the zero line of a chart with two scales, from the top
_MAX_TICKS_PER_AXIS: Final = 6
_TIME_TICK_INTERVALS: Final = (
    *(timedelta(minutes=minutes) for minutes in (1, 2, 5, 10, 15, 30)),
    *(timedelta(hours=hours) for hours in (1, 2, 3, 6, 12)),
    *(timedelta(days=days) for days in (1, 2, 5, 10, 30, 90, 365)),
)
_TICK_EDGE_MARGIN_PERCENT: Final = 5.0  # a tick label closer to the chart's edge would be clipped

ValueFormatter = Callable[[float], str]


@dataclass(frozen=True, slots=True)
class StackedBarSection:
    """One section of a stacked bar."""

    key: str
    value: int
    y: float
    height: float


@dataclass(frozen=True, slots=True)
class StackedBar:
    """The bar for the time step that starts at ``at``."""

    at: datetime
    x: float
    width: float
    # From top to bottom, including sections whose value is zero.
    parts: tuple[StackedBarSection, ...]
    title: str
    is_growing: bool  # the bar's time step has not ended yet


@dataclass(frozen=True, slots=True)
class BarChart:
    """Stacked bars over time."""

    keys: Mapping[str, str]  # each series' label by its key, from top to bottom
    bars: tuple[StackedBar, ...]
    x_ticks: tuple[ChartAxisTick, ...]
    y_ticks: tuple[ChartAxisTick, ...]
    totals: Mapping[str, int]
    steps: Steps
    earlier: ComparisonSeries | None
    earlier_path: str
    edges: str  # from ``format_edges``

    def x_percent(self, at: datetime) -> float | None:
        """Return the position of a time, or None if it is outside the chart."""
        share = self.steps.share_before(at)
        return round(100 * share, 3) if 0 <= share <= 1 else None


@dataclass(frozen=True, slots=True)
class LineChartStep:
    """The value of each line in one time step, or None where there is no data."""

    at: datetime
    x: float
    width: float
    values: Mapping[str, float | None]
    y: Mapping[str, float | None]
    count: int | None  # the sample size, if the values come from samples
    title: str

    @property
    def highest_key(self) -> str | None:
        """The line that is highest in this step, unless none is above zero."""
        above_zero = {key: value for key, value in self.values.items() if value}
        return max(above_zero, key=above_zero.__getitem__, default=None)


@dataclass(frozen=True, slots=True)
class LineChart:
    """Lines over time."""

    keys: Mapping[str, str]  # each series' label by its key
    points: tuple[LineChartStep, ...]
    paths: Mapping[str, str]  # SVG paths in a 100 by 100 box, with gaps for missing data
    x_ticks: tuple[ChartAxisTick, ...]
    y_ticks: tuple[ChartAxisTick, ...]
    write: ValueFormatter
    steps: Steps
    earlier: ComparisonSeries | None
    earlier_path: str
    edges: str  # from ``format_edges``


@dataclass(frozen=True, slots=True)
class ComparisonSeries:
    """One series of an earlier period, with a value or None for each step."""

    name: str
    values: Sequence[float | None]
    write: ValueFormatter

    @property
    def non_null_values(self) -> Sequence[float]:
        """The values of the steps that have data."""
        return [value for value in self.values if value is not None]

    def format_value_at_step(self, n: int) -> str:
        """Format the value of a step."""
        value = self.values[n]
        return "\N{EN DASH}" if value is None else self.write(value)


def lay_out_bar_chart(
    slots: Sequence[Mapping[str, int]],
    *,
    keys: Mapping[str, str],
    steps: Steps,
    has_ended: bool,
    earlier: ComparisonSeries | None = None,
    magnifies_few: bool = False,
) -> BarChart:
    """Lay out a bar for the values of each step.

    The first key rises above the zero line, and the others hang below it. With ``magnifies_few``
    they get a scale of their own where they would be too small to show a trend.
    """
    first, *others = keys
    highest = max((numbers[first] for numbers in slots), default=0)
    deepest = max((sum(numbers[key] for key in others) for numbers in slots), default=0)
    earlier_values = earlier.non_null_values if earlier else ()
    are_few = 0 < deepest < (highest + deepest) * (100 - _SPLIT_PERCENT) / 100
    make_scale = split_scale if magnifies_few and are_few else diverging_scale
    scale = make_scale(max([highest, *earlier_values]), deepest)
    bars = []
    columns = _column_x_and_widths(len(slots))
    for window, numbers, (x, width) in zip(steps.windows, slots, columns, strict=True):
        is_growing = not has_ended and window.until == steps.window.until < steps.edges[-1]
        summary = ", ".join(f"{numbers[key]:,} {name}" for key, name in keys.items())
        title = f"{format_step_time_range(window, steps)}: {summary}"
        if is_growing:
            title += " so far"
        bars.append(
            StackedBar(
                window.since,
                x,
                width,
                tuple(_stack_sections_around_zero(numbers, keys, scale)),
                title,
                is_growing,
            )
        )
    return BarChart(
        keys=keys,
        bars=tuple(bars),
        x_ticks=tuple(time_axis_ticks(steps)),
        y_ticks=scale.ticks,
        totals={key: sum(numbers[key] for numbers in slots) for key in keys},
        steps=steps,
        earlier=earlier,
        earlier_path=_comparison_svg_path(earlier, scale),
        edges=format_edges(steps),
    )


def lay_out_line_chart(
    slots: Sequence[tuple[Mapping[str, float | None], int | None]],
    *,
    keys: Mapping[str, str],
    steps: Steps,
    scale: YAxisScale,
    write: ValueFormatter,
    earlier: ComparisonSeries | None = None,
) -> LineChart:
    """Lay out lines through each step's values and sample size. ``write`` formats a value."""
    points = tuple(
        LineChartStep(
            at=window.since,
            x=x,
            width=width,
            values=values,
            y={key: _y_position(values[key], scale) for key in keys},
            count=count,
            title=f"{format_step_time_range(window, steps)}: "
            + _format_labelled_values(keys, values, count, write),
        )
        for window, (values, count), (x, width) in zip(
            steps.windows, slots, _column_x_and_widths(len(slots)), strict=True
        )
    )
    return LineChart(
        keys=keys,
        points=points,
        paths={key: _line_svg_path([point.y[key] for point in points]) for key in keys},
        x_ticks=tuple(time_axis_ticks(steps)),
        y_ticks=scale.ticks,
        write=write,
        steps=steps,
        earlier=earlier,
        earlier_path=_comparison_svg_path(earlier, scale),
        edges=format_edges(steps),
    )


def format_edges(steps: Steps) -> str:
    """List the times at which a selection in a chart can begin or end."""
    times = [
        steps.window.since,
        *(round_up_to_period(each.until, MINUTE) for each in steps.windows),
    ]
    return " ".join(format_time_bound(at)[0] for at in times)


def format_count(value: float) -> str:
    """Format a number with thousands separators and no decimals."""
    return f"{value:,.0f}"


def _column_x_and_widths(count: int) -> Iterator[tuple[float, float]]:
    for n in range(count):
        yield round(100 * n / count, 3), round(100 / count, 3)


def _stack_sections_around_zero(
    numbers: Mapping[str, int], keys: Iterable[str], scale: YAxisScale
) -> Iterator[StackedBarSection]:
    """Place the first value above the zero line and the others below, each high enough to see."""
    first, *others = keys
    zero = top = scale.y(0)
    peak = min(scale.y(numbers[first]), zero - _MIN_BAR_HEIGHT_PERCENT) if numbers[first] else zero
    yield StackedBarSection(first, numbers[first], round(peak, 2), round(zero - peak, 2))
    depth = 0
    sections_left = sum(numbers[key] > 0 for key in others)
    for key in others:
        depth += numbers[key]
        bottom = top
        if numbers[key]:
            sections_left -= 1
            bottom = round(
                min(
                    max(scale.y(-depth), top + _MIN_BAR_HEIGHT_PERCENT),
                    100 - sections_left * _MIN_BAR_HEIGHT_PERCENT,
                ),
                2,
            )
        yield StackedBarSection(key, numbers[key], top, round(bottom - top, 2))
        top = bottom


def _format_labelled_values(
    keys: Mapping[str, str],
    values: Mapping[str, float | None],
    count: int | None,
    write: ValueFormatter,
) -> str:
    labelled_values = ((name, values[key]) for key, name in keys.items())
    phrases = [f"{name} {write(value)}" for name, value in labelled_values if value is not None]
    if count is None:
        return ", ".join(phrases) or "no data"
    return ", ".join([*phrases, f"of {count:,}"]) if count else "no data"


def format_step_time_range(window: TimeWindow, steps: Steps) -> str:
    """Format the time that a step covers, omitting the end of a one-minute step."""
    begin = window.since.astimezone(steps.zone)
    end = window.until.astimezone(steps.zone)
    if steps.length <= timedelta(minutes=1):
        return f"{begin:%H:%M}{_z_suffix_if_utc(begin)}"
    if steps.length < _ONE_DAY:
        return f"{begin:%d %b %H:%M}\N{EN DASH}{end:%H:%M}{_z_suffix_if_utc(end)}"
    return f"{begin:%Y-%m-%d %H:%M} to {end:%Y-%m-%d %H:%M}{_z_suffix_if_utc(end)}"


def _z_suffix_if_utc(at: datetime) -> str:
    return "Z" if at.tzname() == "UTC" else ""


def _y_position(value: float | None, scale: YAxisScale) -> float | None:
    return None if value is None else scale.y(value)


def _comparison_svg_path(earlier: ComparisonSeries | None, scale: YAxisScale) -> str:
    return (
        _line_svg_path([_y_position(value, scale) for value in earlier.values]) if earlier else ""
    )


def _line_svg_path(heights: Sequence[float | None]) -> str:
    """Return an SVG path through the steps' heights. A point between two gaps becomes a dash."""
    path = []
    for is_known, run in groupby(enumerate(heights), key=lambda each: each[1] is not None):
        if not is_known:
            continue
        places = [(n + 0.5, y) for n, y in run]
        if len(places) == 1:
            ((x, y),) = places
            places = [(x - 0.5, y), (x + 0.5, y)]
        path.append("M" + "L".join(f"{100 * x / len(heights):.2f} {y:.2f}" for x, y in places))
    return "".join(path)


# Scales and ticks


@dataclass(frozen=True, slots=True)
class ChartAxisTick:
    """A labelled position on an axis."""

    at: float
    label: str


@dataclass(frozen=True, slots=True)
class YAxisScale:
    """Maps values to vertical positions."""

    y: Callable[[float], float]
    ticks: tuple[ChartAxisTick, ...]


def linear_scale(highest: float, *, write: ValueFormatter) -> YAxisScale:
    """Return a scale from zero to a round number of at least ``highest``."""
    top = _round_up_to_nice_number(highest)
    ticks = (
        ChartAxisTick(0.0, write(top)),
        ChartAxisTick(50.0, write(top / 2)),
        ChartAxisTick(100.0, write(0)),
    )
    # Skip the middle tick if it would be a fractional count.
    shown_ticks = ticks if top % 2 == 0 or top < 1 else ticks[::2]
    return YAxisScale(y=lambda value: round(100 - 100 * value / top, 2), ticks=shown_ticks)


def diverging_scale(highest: float, deepest: float) -> YAxisScale:
    """Return a scale for counts above a zero line, and as negative values below it."""
    unit = _round_up_to_nice_number(max(1, (highest + deepest) / 4))
    min_side = _MIN_EXTENT_FROM_ZERO_FRACTION * max(1, highest + deepest)
    top = max(highest, min_side, 1)
    depth = max(deepest, min_side) if deepest else 0

    def y_percent(value: float) -> float:
        return round(100 * (top - value) / (top + depth), 2)

    marks = (n * unit for n in range(int(top // unit), -int(depth // unit) - 1, -1))
    return YAxisScale(
        y=y_percent,
        ticks=tuple(ChartAxisTick(y_percent(mark), format_count(abs(mark))) for mark in marks),
    )


def split_scale(highest: float, deepest: float) -> YAxisScale:
    """Return a scale whose zero line has a fixed place, and which labels only its extremes."""

    def y_percent(value: float) -> float:
        per_unit = _SPLIT_PERCENT / highest if value > 0 else (100 - _SPLIT_PERCENT) / deepest
        return round(_SPLIT_PERCENT - value * per_unit, 2)

    marks = (highest, 0, -deepest)
    return YAxisScale(
        y=y_percent,
        ticks=tuple(ChartAxisTick(y_percent(mark), format_count(abs(mark))) for mark in marks),
    )


def log_scale(values: Iterable[float], *, named: Mapping[float, str]) -> YAxisScale:
    """Return a log scale that fits ``values``; those up to zero are drawn at the bottom.

    ``named`` maps possible ticks, ascending, to labels. The scale starts and ends on a tick.
    """
    marks = list(named)
    positive_values = [value for value in values if value > 0]
    low = max(
        (mark for mark in marks if positive_values and mark <= min(positive_values)),
        default=marks[0],
    )
    high = min(
        (mark for mark in marks if positive_values and mark >= max(positive_values)),
        default=marks[-1],
    )
    if not positive_values or low >= high:
        place = marks.index(low)
        low = marks[max(0, place - 1)]
        high = marks[min(place + 1, len(marks) - 1)]
    marks_in_range = [mark for mark in marks if low <= mark <= high]
    stride = math.ceil(len(marks_in_range) / _MAX_TICKS_PER_AXIS)

    def y_percent(value: float) -> float:
        inside = min(max(value, low), high)
        return round(100 - 100 * math.log(inside / low) / math.log(high / low), 2)

    return YAxisScale(
        y=y_percent,
        ticks=tuple(
            ChartAxisTick(y_percent(mark), named[mark]) for mark in marks_in_range[::stride]
        ),
    )


def time_axis_ticks(steps: Steps) -> Iterator[ChartAxisTick]:
    """Yield as many ticks at round times as fit."""
    first, zone = steps.edges[0], steps.zone
    total_span = steps.length * (len(steps.edges) - 1)
    gap = next(
        (each for each in _TIME_TICK_INTERVALS if each * _MAX_TICKS_PER_AXIS >= total_span),
        _TIME_TICK_INTERVALS[-1],
    )
    # Step in local wall-clock time, so that ticks stay on round times across a DST change.
    local = first.astimezone(zone).replace(hour=0, minute=0, second=0, microsecond=0)
    local += gap * ((first.astimezone(zone) - local) // gap)
    while (x := 100 * steps.share_before(local.astimezone(UTC))) <= 100 - _TICK_EDGE_MARGIN_PERCENT:
        exists = local.astimezone(UTC).astimezone(zone) == local
        if x >= _TICK_EDGE_MARGIN_PERCENT and exists:
            time = f"{local:%H:%M}{_z_suffix_if_utc(local)}"
            label = f"{local:%d %b}" if gap >= _ONE_DAY else time
            yield ChartAxisTick(round(x, 3), label)
        local += gap


def _round_up_to_nice_number(highest: float) -> float:
    """Round up to one of 1, 2, 4, 5, 10, 20 and so on."""
    if highest <= 0:
        return 1.0
    power = 10.0 ** math.floor(math.log10(highest))
    return next(base * power for base in (1, 2, 4, 5, 10) if base * power >= highest)

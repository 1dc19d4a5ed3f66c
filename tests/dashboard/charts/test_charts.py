"""Layout of bar and line charts: positions, scales, ticks and titles."""

import re
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fencepost.dashboard.charts import lines_and_bars
from fencepost.dashboard.charts.lines_and_bars import BarChart, LineChart
from fencepost.stats.figures import TimeWindow
from fencepost.stats.periods import Steps

AT = datetime(2026, 11, 30, 16, tzinfo=UTC)
MINUTE = timedelta(minutes=1)
KEYS = {"good": "delivered", "bad": "failed"}
MARKS = {1.0: "1 ms", 10.0: "10 ms", 100.0: "100 ms", 1000.0: "1 s"}


def steps_of(count: int, step: timedelta = MINUTE) -> Steps:
    edges = tuple(AT + n * step for n in range(count + 1))
    return Steps(TimeWindow(AT, edges[-1]), step, edges)


def stack(*pairs: tuple[int, int], step: timedelta = MINUTE) -> BarChart:
    slots = [{"good": a, "bad": b} for a, b in pairs]
    steps = steps_of(len(pairs), step)
    return lines_and_bars.lay_out_bar_chart(slots, keys=KEYS, steps=steps, has_ended=True)


def trace(*values: float | None) -> LineChart:
    known = [value for value in values if value is not None]
    return lines_and_bars.lay_out_line_chart(
        [({"p50": value}, 3) for value in values],
        keys={"p50": "p50"},
        steps=steps_of(len(values)),
        scale=lines_and_bars.log_scale(known, named=MARKS),
        write=lambda ms: f"{ms:g} ms",
    )


@pytest.mark.slow
@given(st.lists(st.tuples(st.integers(0, 10**7), st.integers(0, 10**7)), min_size=1, max_size=60))
def test_bars_above_and_below_the_axis_share_one_scale(pairs: list[tuple[int, int]]) -> None:
    chart = stack(*pairs)
    (zero,) = (tick.at for tick in chart.y_ticks if tick.label == "0")
    far = max(chart.y_ticks, key=lambda tick: abs(tick.at - zero))
    per_one = abs(far.at - zero) / float(far.label.replace(",", ""))
    for bar, pair in zip(chart.bars, pairs, strict=True):
        good, bad = bar.parts
        assert (good.value, bad.value) == pair
        assert [good.y + good.height, bad.y] == pytest.approx([zero, zero], abs=0.02)
        for part in bar.parts:
            assert part.height == pytest.approx(part.value * per_one, abs=1.3)
            assert bool(part.value) == bool(part.height)
            assert 0 <= part.y <= part.y + part.height <= 100.01
        assert bar.title.endswith(f"{pair[0]:,} delivered, {pair[1]:,} failed")
    assert chart.totals == {"good": sum(a for a, _ in pairs), "bad": sum(b for _, b in pairs)}
    assert chart.bars[-1].x + chart.bars[-1].width == pytest.approx(100, abs=0.1)


def test_bar_of_an_unfinished_step_is_marked_as_growing() -> None:
    slots = [{"good": 1, "bad": 0}] * 2
    steps = replace(steps_of(2), window=TimeWindow(AT, AT + timedelta(seconds=90)))
    lay_out = partial(lines_and_bars.lay_out_bar_chart, slots, keys=KEYS, steps=steps)
    assert not lay_out(has_ended=True).bars[-1].is_growing
    first, last = lay_out(has_ended=False).bars
    assert (first.is_growing, last.is_growing) == (False, True)
    assert last.title == "16:01Z: 1 delivered, 0 failed so far"


def test_title_of_a_long_bar_gives_its_time_range() -> None:
    assert (
        stack((1, 0), step=timedelta(minutes=30))
        .bars[0]
        .title.startswith("30 Nov 16:00\N{EN DASH}16:30Z: ")
    )
    (bar,) = stack((1, 0), step=timedelta(days=2)).bars
    assert bar.title.startswith("2026-11-30 16:00 to 2026-12-02 16:00Z:")


def test_charts_without_data_have_no_bars_or_lines() -> None:
    chart = stack((0, 0), (0, 0))
    assert [tick.label for tick in chart.y_ticks] == ["1", "0"]
    assert {part.height for bar in chart.bars for part in bar.parts} == {0.0}
    assert trace(None, None).paths == {"p50": ""}
    assert [point.title for point in trace(None).points] == ["16:00Z: of 3"]


@given(st.lists(st.floats(0.1, 5_000) | st.none(), min_size=1, max_size=60))
def test_line_follows_its_values_and_has_gaps_for_missing_values(
    values: list[float | None],
) -> None:
    chart = trace(*values)
    assert [point.values["p50"] for point in chart.points] == values
    runs = [run for run in chart.paths["p50"].split("M") if run]
    expected = len(re.findall(r"1+", "".join("0" if v is None else "1" for v in values)))
    assert len(runs) == expected
    for point in chart.points:
        value, y = point.values["p50"], point.y["p50"]
        assert (value is None) == (y is None)
        if value is not None and y is not None:
            assert 0 <= y <= 100
            assert f"p50 {value:g} ms" in point.title
    order = sorted((p.values["p50"], p.y["p50"]) for p in chart.points if p.y["p50"] is not None)
    assert [y for _, y in order] == sorted((y for _, y in order), reverse=True)


def test_log_scale_spans_the_labelled_values_around_the_data() -> None:
    scale = lines_and_bars.log_scale([12, 80], named=MARKS)
    assert [(tick.label, tick.at) for tick in scale.ticks] == [("10 ms", 100.0), ("100 ms", 0.0)]
    assert scale.y(10**0.5 * 10) == 50
    assert scale.y(0) == 100
    assert scale.y(10**9) == 0


@pytest.mark.parametrize(
    ("steps", "step", "labels"),
    [
        (60, MINUTE, ["16:10", "16:20", "16:30", "16:40", "16:50"]),
        (48, timedelta(minutes=30), ["18:00", "00:00", "06:00", "12:00"]),
        (56, timedelta(hours=3), ["02 Dec", "04 Dec", "06 Dec"]),
    ],
)
def test_time_axis_ticks_fall_on_round_times(
    steps: int, step: timedelta, labels: list[str]
) -> None:
    ticks = stack(*[(1, 0)] * steps, step=step).x_ticks
    assert [tick.label.removesuffix("Z") for tick in ticks] == labels

"""Splitting a delivery's timeline into stages, and laying them out as a waterfall chart."""

from itertools import pairwise

import pytest

from fencepost.dashboard.charts.axis import WaterfallTimeAxis, subtract_intervals
from fencepost.dashboard.charts.waterfall import (
    CollapsedStages,
    SegmentBar,
    StageRow,
    Waterfall,
    build_displayed_trail_rows,
    lay_out_waterfall,
    split_into_stages,
    time_per_segment_kind,
)
from fencepost.deliveries.timeline import SegmentKind, Timeline
from support.trails import Trail, failed_once, fenced_out, late, taken_in


def told(timeline: Timeline) -> list[tuple[str, str, int]]:
    return [
        (records.title, records.outcome, len(records.segments))
        for records in split_into_stages(timeline)
    ]


def bars(drawn: Waterfall) -> list[SegmentBar]:
    return [bar for row in drawn.rows if isinstance(row, StageRow) for bar in row.bars]


def dead() -> Trail:
    trail = failed_once().add(15_200, "LEASED", "a", 2).add(15_210, "ATTEMPTED", "a", 2)
    trail.add(15_300, "FAILED", "a", 2, status=503, **{"class": "http_5xx"})
    return trail.add(15_300, "DLQ", "a", 2, reason="budget_spent")


def test_first_attempt_success_has_two_stages() -> None:
    trail = taken_in().add(20, "LEASED", "a", 1).add(30, "ATTEMPTED", "a", 1)
    trail.add(90, "DELIVERED", "a", 1, status=204)
    assert told(trail.build(999)) == [("Received", "", 1), ("Attempt 1", "delivered 204", 3)]


def test_retry_has_a_waiting_stage_between_its_attempts() -> None:
    assert told(dead().build(99_999)) == [
        ("Received", "", 1), ("Attempt 1", "failed: 503", 3), ("Waiting to retry", "", 1),
        ("Attempt 2", "failed: 503", 3), ("Dead letter", "", 1),
    ]  # fmt: skip
    asleep = split_into_stages(failed_once().build(500))[2]
    assert asleep.note == "backoff with jitter until 16:53:35Z"


def test_a_fenced_out_worker_has_a_lane_with_its_old_token() -> None:
    timeline = fenced_out().build(99_999, late(33_200, "a1", 41))
    lane = split_into_stages(timeline)[2]
    assert (lane.is_lane, lane.outcome) == (True, "DELIVERED refused")
    assert (lane.title, lane.note) == ("a1 without its lease", "token 41")
    noticed = split_into_stages(fenced_out().build(99_999, late(33_200, "a1", 41, "heartbeat")))[2]
    assert noticed.outcome == "detected the lost lease"
    silent = split_into_stages(fenced_out().build(99_999))[2]
    assert (silent.is_lane, silent.outcome, silent.start_ms) == (
        True,
        "never reported back",
        30_380,
    )


def test_lease_released_or_expired_before_sending_is_not_drawn_as_an_attempt() -> None:
    trail = taken_in().add(20, "LEASED", "a", 1).add(25, "RELEASED", "a", 1, reason="draining")
    trail.add(25, "RETRIED", "a", 1, delay_ms=0).add(30, "LEASED", "b", 2)
    trail.add(60, "LEASE_EXPIRED", "b", 2).add(60, "RETRIED", "c", 2, delay_ms=0)
    found = [
        records
        for records in split_into_stages(trail.build(70))
        if records.outcome and not records.is_lane
    ]
    assert [(one.title, one.outcome, one.attempt) for one in found] == [
        ("Before attempt 1", "released: draining", None),
        ("Before attempt 1", "lease lost", None),
    ]


def test_replay_and_discard_appear_as_stages_at_their_time() -> None:
    trail = dead().add(50_000, "REPLAYED", "user al", operator="user al", reason="repaired")
    trail.add(50_000, "RETRIED", "user al", delay_ms=0)
    act = next(
        records for records in split_into_stages(trail.build(50_100)) if not records.segments
    )
    assert (act.title, act.start_ms) == ("Replayed", 50_000)
    assert act.note == "Replayed by user al: repaired"
    waiting = taken_in().add(500, "DISCARDED", "al", operator="al").add(500, "DLQ", "al")
    assert [one[0] for one in told(waiting.build(600))][1:3] == ["Queued", "Discarded"]


def test_paused_and_ordered_waits_have_their_own_labels() -> None:
    held = lay_out_waterfall(taken_in().build(5_000, is_paused=True))
    assert bars(held)[-1].label == "paused"
    trail = taken_in().add(900, "LEASED", "a", 1, waited_for="order")
    assert bars(lay_out_waterfall(trail.build(950)))[1].label == "waiting for an earlier delivery"


def test_every_segment_is_drawn_once_in_its_place() -> None:
    timeline = fenced_out().build(99_999, late(33_200, "a1", 41))
    drawn = lay_out_waterfall(timeline)
    assert [bar.segment for bar in bars(drawn)] == list(timeline.segments)
    whole = max(segment.end_ms for segment in timeline.segments)
    for bar in bars(drawn):
        assert bar.x == pytest.approx(100 * bar.segment.start_ms / whole, abs=0.01)
        assert bar.width == pytest.approx(100 * bar.segment.duration_ms / whole, abs=0.01)
    keys = [row.key for row in drawn.rows if isinstance(row, StageRow)]
    assert len(keys) == len(set(keys))
    assert drawn.now_x is None


def test_bar_of_an_unfinished_segment_has_room_to_grow() -> None:
    drawn = lay_out_waterfall(failed_once().build(10_000))
    asleep = bars(drawn)[-1]
    assert asleep.since is not None
    assert asleep.growth > 0
    assert drawn.room_ms == 4_000
    assert drawn.now_x == pytest.approx(asleep.x + asleep.width)
    assert asleep.x + asleep.width + asleep.growth * 4 == pytest.approx(100, abs=0.01)


def test_time_in_the_dlq_is_cut_from_the_axis_and_does_not_grow() -> None:
    drawn = lay_out_waterfall(dead().build(10**9))
    assert len(drawn.cuts) == 1
    assert bars(drawn)[-1].growth == 0
    assert drawn.room_ms is None
    assert bars(drawn)[4].width > 50, "the retry wait fills the axis, not the time in the DLQ"


def test_compression_cuts_long_idle_periods() -> None:
    timeline = dead().build(20_000)
    assert lay_out_waterfall(timeline).can_compress
    drawn = lay_out_waterfall(timeline, is_compressed=True)
    assert len(drawn.cuts) == 2
    asleep = next(bar for bar in bars(drawn) if bar.segment.kind is SegmentKind.SLEEPING)
    assert asleep.width == pytest.approx(5)
    active = [bar for bar in bars(drawn) if bar.segment.kind is SegmentKind.IN_FLIGHT]
    assert all(bar.width > 10 for bar in active)


def test_timeline_without_long_waits_offers_no_compression() -> None:
    trail = taken_in().add(20, "LEASED", "a", 1).add(30, "ATTEMPTED", "a", 1)
    assert not lay_out_waterfall(trail.add(60, "DELIVERED", "a", 1).build(99)).can_compress


def test_a_wait_has_a_row_only_if_it_took_a_share_of_the_time() -> None:
    trail = failed_once().add(900_000, "LEASED", "a", 2).add(900_010, "ATTEMPTED", "a", 2)
    trail.add(900_100, "DELIVERED", "a", 2, status=200)
    assert told(trail.build(10**6))[1:] == [
        ("Attempt 1", "failed: 503", 3), ("Queued", "", 2), ("Attempt 2", "delivered 200", 2),
    ]  # fmt: skip


def test_middle_of_a_long_timeline_is_collapsed_into_one_row() -> None:
    trail = taken_in()
    for token in range(1, 101):
        start = token * 1_000
        trail.add(start, "LEASED", "a", token).add(start, "RELEASED", "a", token, reason="paused")
        trail.add(start, "RETRIED", "a", token, delay_ms=0)
    timeline = trail.build(200_000)
    (gap,) = [row for row in lay_out_waterfall(timeline).rows if not isinstance(row, StageRow)]
    assert isinstance(gap.folded, CollapsedStages)
    assert len(lay_out_waterfall(timeline).rows) == 29
    assert gap.folded.summary == f"{gap.folded.count} times released: paused"
    assert len(lay_out_waterfall(timeline, is_whole=True).rows) == len(split_into_stages(timeline))


def test_zero_length_or_fully_cut_axis_still_maps_times_to_positions() -> None:
    axis = WaterfallTimeAxis(5, 5)
    assert (axis.x_percent(5), axis.x_percent(9), axis.x_percent(0)) == (0, 100, 0)
    all_cut = WaterfallTimeAxis(0, 100, [(0, 100)])
    assert (all_cut.x_percent(0), all_cut.x_percent(100)) == (0, 100)
    assert all_cut.bar_growth_percent_per_second(50) == 0


def test_axis_with_cuts_is_monotonic_and_keeps_its_ticks_apart() -> None:
    axis = WaterfallTimeAxis(0, 10_000, [(1_000, 4_000), (6_000, 9_000)])
    places = [axis.x_percent(time) for time in range(0, 10_001, 100)]
    assert places == sorted(places)
    assert (places[0], places[-1]) == (0, 100)
    assert axis.x_percent(4_000) - axis.x_percent(1_000) == pytest.approx(5)
    labels = [(tick.x, tick.label) for tick in axis.ticks]
    assert all(later[0] - sooner[0] >= 9 for sooner, later in pairwise(labels))


def test_subtract_intervals_removes_the_overlapping_parts() -> None:
    assert list(subtract_intervals([(0, 10)], [(2, 3), (5, 20)])) == [(0, 2), (3, 5)]
    assert list(subtract_intervals([(0, 10)], [(0, 10)])) == []
    assert list(subtract_intervals([(0, 10)], [])) == [(0, 10)]


def test_trail_rows_include_fenced_writes_and_flag_backward_timestamps() -> None:
    told = list(build_displayed_trail_rows(fenced_out().build(99_999, late(31_000, "a1", 41))))
    assert [line.look.label for line in told][-3:] == ["attempted", "fenced out", "delivered"]
    backwards = taken_in().add(5, "LEASED", "a", 1).build(99)
    assert [line.is_backwards for line in build_displayed_trail_rows(backwards)] == [
        False,
        False,
        True,
    ]
    assert list(build_displayed_trail_rows(Timeline(None, (), (), (), 0))) == []


def test_time_shares_of_segment_kinds_sum_to_100_percent() -> None:
    timeline = fenced_out().build(99_999)
    found = time_per_segment_kind(timeline)
    assert sum(share.width for share in found) == pytest.approx(100, abs=0.01)
    assert sum(share.percent for share in found) == pytest.approx(100)
    assert {share.kind for share in found} == {one.kind for one in timeline.segments}
    assert all(share.width > 0.3 for share in found)

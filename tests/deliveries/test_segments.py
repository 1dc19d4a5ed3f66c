"""Splitting the time between two trail rows into segments, for every state."""

from datetime import UTC, datetime, timedelta
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fencepost.deliveries.states import WAITING, State
from fencepost.deliveries.timeline import (
    SEGMENT_KIND_RULES,
    PartOfTimeBetweenRows,
    SegmentKind,
    SegmentKindRule,
    WaitReason,
    split_time_between_rows,
)

BEGIN = datetime(2026, 11, 30, 16, 53, 20, tzinfo=UTC)
MOMENTS = st.integers(0, 10**9).map(lambda us: BEGIN + timedelta(microseconds=us))


def test_every_state_has_its_rules() -> None:
    assert {rule.state for rule in SEGMENT_KIND_RULES} == set(State)
    assert set(SegmentKind) - {rule.kind for rule in SEGMENT_KIND_RULES} == {
        SegmentKind.KEPT_BACK,  # what a wait becomes when the subscription was paused
        SegmentKind.FENCED,  # a worker's time, not the delivery's
    }
    for state in State:
        parts = [rule.part for rule in SEGMENT_KIND_RULES if rule.state is state]
        assert parts == (
            [PartOfTimeBetweenRows.UNTIL_DUE, PartOfTimeBetweenRows.SINCE_DUE]
            if state in WAITING
            else [PartOfTimeBetweenRows.WHOLE]
        )


@given(
    state=st.sampled_from(State),
    end=MOMENTS,
    due=st.none() | MOMENTS,
    waited_for=st.none() | st.sampled_from(WaitReason),
)
def test_segments_cover_the_time_between_rows_without_gaps(
    state: State, end: datetime, due: datetime | None, waited_for: WaitReason | None
) -> None:
    found = split_time_between_rows(state, begin=BEGIN, end=end, due=due, waited_for=waited_for)
    assert (found[0].begin, found[-1].end) == (BEGIN, end)
    for before, after in pairwise(found):
        assert before.end == after.begin
    for span in found:
        assert span.begin <= span.end
        slept = span.kind is SegmentKind.SLEEPING
        assert slept == (state in WAITING and due is not None and span.begin < due)
        if span.kind is SegmentKind.KEPT_BACK:
            assert waited_for in {"paused", "endpoint", "hold"}


@pytest.mark.parametrize(
    ("due_after", "end_after", "kinds"),
    [
        (None, 10, ["waiting"]),
        (0, 10, ["waiting"]),
        (4, 10, ["sleeping", "waiting"]),
        (10, 10, ["sleeping", "waiting"]),
        (11, 10, ["sleeping"]),
    ],
)
def test_sleeping_segment_ends_and_waiting_begins_at_the_due_time(
    due_after: int | None, end_after: int, kinds: list[str]
) -> None:
    def later(seconds: int) -> datetime:
        return BEGIN + timedelta(seconds=seconds)

    due = None if due_after is None else later(due_after)
    for waited_for in (None, WaitReason.PAUSED):
        found = split_time_between_rows(
            State.RETRIED, begin=BEGIN, end=later(end_after), due=due, waited_for=waited_for
        )
        wait = "held" if waited_for else "waiting"
        assert [one.kind for one in found] == [wait if k == "waiting" else k for k in kinds]


def test_clock_that_went_backwards_yields_a_single_segment() -> None:
    end = BEGIN - timedelta(seconds=1)
    found = split_time_between_rows(State.LEASED, begin=BEGIN, end=end, due=None, waited_for=None)
    assert found == ((SegmentKind.PREPARING, BEGIN, end),)
    assert (
        SegmentKindRule(State.LEASED, PartOfTimeBetweenRows.WHOLE, SegmentKind.PREPARING)
        in SEGMENT_KIND_RULES
    )

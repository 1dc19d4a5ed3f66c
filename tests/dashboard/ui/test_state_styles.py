"""Every delivery state, trail fact and segment kind has a display style."""

import pytest

from fencepost.dashboard.ui import presentation
from fencepost.deliveries.states import Fact, Phase, State
from fencepost.deliveries.timeline import SegmentKind


@pytest.mark.parametrize("name", [*State, *Fact])
def test_every_trail_state_and_fact_has_a_label(name: str) -> None:
    assert presentation.TRAIL_ROW_STYLES[name].label


def test_every_segment_kind_and_state_has_a_style() -> None:
    assert set(presentation.TIMELINE_SEGMENT_STYLES) == set(SegmentKind)
    assert set(presentation.PHASE_STYLES) == {*Phase, None}

"""Nothing that a delivery can be is without a word, a colour and a glyph."""

from __future__ import annotations

import pytest

from fencepost.dashboard.ui import presentation
from fencepost.deliveries.states import Fact, State
from fencepost.deliveries.timeline import SegmentKind


@pytest.mark.parametrize("name", [*State, *Fact])
def test_everything_in_a_trail_has_a_look(name: str) -> None:
    assert presentation.TRAIL_ROW_STYLES[name].label


def test_every_segment_and_state_has_words() -> None:
    assert set(presentation.TIMELINE_SEGMENT_STYLES) == set(SegmentKind)
    assert set(presentation.DELIVERY_STATUS_STYLES) == set(State)

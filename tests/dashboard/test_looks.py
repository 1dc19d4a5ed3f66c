"""Nothing that a delivery can be is without a word, a colour and a glyph."""

from __future__ import annotations

import pytest

from fencepost.dashboard.ui import presentation
from fencepost.deliveries.states import Fact, State
from fencepost.deliveries.timeline import SegmentKind


@pytest.mark.parametrize("name", [*State, *Fact])
def test_everything_in_a_trail_has_a_look(name: str) -> None:
    assert presentation.STATES[name].label


def test_every_segment_and_state_has_words() -> None:
    assert set(presentation.SEGMENTS) == set(SegmentKind)
    assert set(presentation.STATUSES) == set(State)

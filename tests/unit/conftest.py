"""What tests of rules and steps have in common."""

from __future__ import annotations

import pytest

from support.waiting import Clock


@pytest.fixture
def clock() -> Clock:
    return Clock()

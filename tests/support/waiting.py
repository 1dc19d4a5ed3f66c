"""Waiting for something that another process or thread does: one way, one time limit."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")

LIMIT = 60.0
"""Seconds; far more than anything takes on a busy machine."""


def eventually(condition: Callable[[], T], *, within: float = LIMIT) -> T:
    """Call ``condition`` until what it returns is true, and give that back."""
    began = time.monotonic()
    while not (found := condition()):
        waited = time.monotonic() - began
        assert waited < within, f"not within {within:g} s: {condition}"
        threading.Event().wait(min(0.1, max(0.02, waited / 20)))  # polls cost processor time
    return found


# A clock in a test's hands.


class Clock:
    """Seconds that rise when told to."""

    def __init__(self) -> None:
        self.now = 1_000.0

    def __call__(self) -> float:
        return self.now

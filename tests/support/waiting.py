"""Polling for a condition with a timeout, and a fake clock."""

import threading
import time
from collections.abc import Callable

LIMIT = 60.0
"""The default timeout in seconds, which is ample even on a busy machine."""


def eventually[T](condition: Callable[[], T], *, within: float = LIMIT) -> T:
    """Poll ``condition`` until it returns a true value, and return that value."""
    began = time.monotonic()
    while not (found := condition()):
        waited = time.monotonic() - began
        assert waited < within, f"not within {within:g} s: {condition}"
        threading.Event().wait(min(0.1, max(0.02, waited / 20)))  # polls cost processor time
    return found


class Clock:
    """A clock that advances only when the test sets ``now``."""

    def __init__(self) -> None:
        self.now = 1_000.0

    def __call__(self) -> float:
        return self.now

"""Limits how many threads use a database at a time."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager

from fencepost.errors import DatabaseUnavailableError


class ConnectionSlots:
    """A semaphore that serves threads in order. Python's own lets a busy thread overtake."""

    def __init__(self, count: int) -> None:
        self._free = count
        self._waiting: deque[threading.Event] = deque()
        self._lock = threading.Lock()

    @contextmanager
    def hold(self, timeout: float) -> Iterator[None]:
        """Hold a slot. Raises DatabaseUnavailableError if none is free in time."""
        self._take(timeout)
        try:
            yield
        finally:
            with self._lock:
                if self._waiting:
                    self._waiting.popleft().set()
                else:
                    self._free += 1

    def _take(self, timeout: float) -> None:
        with self._lock:
            if self._free:
                self._free -= 1
                return
            turn = threading.Event()
            self._waiting.append(turn)
        turn.wait(timeout)
        with self._lock:
            if not turn.is_set():
                self._waiting.remove(turn)
                raise DatabaseUnavailableError(f"No connection was free for {timeout:g} s")

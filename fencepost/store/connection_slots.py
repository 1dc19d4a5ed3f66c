"""Limits how many threads use a database at a time."""

import threading
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager

from fencepost.errors import DatabaseUnavailableError


class ConnectionSlots:
    """A semaphore that serves threads in order. Python's own lets a busy thread overtake."""

    def __init__(self, count: int) -> None:
        self.count = count
        self._taken = 0
        self._waiting: deque[threading.Event] = deque()
        self._lock = threading.Lock()

    @property
    def is_awaited(self) -> bool:
        """Whether a thread waits for a slot."""
        return bool(self._waiting)

    @contextmanager
    def hold(self, timeout: float) -> Iterator[None]:
        """Hold a slot. Raises DatabaseUnavailableError if none is free in time."""
        self.take(timeout)
        try:
            yield
        finally:
            self.give_back()

    def resize(self, count: int) -> None:
        """Change the number of slots. Those that are taken stay so until they are given back."""
        if count != self.count:
            with self._lock:
                self.count = count
                self._serve_waiting()

    def give_back(self) -> None:
        """Free a slot that was taken."""
        with self._lock:
            self._taken -= 1
            self._serve_waiting()

    def _serve_waiting(self) -> None:
        while self._waiting and self._taken < self.count:
            self._taken += 1
            self._waiting.popleft().set()

    def take(self, timeout: float) -> None:
        """Take a slot. Raises DatabaseUnavailableError if none is free in time."""
        with self._lock:
            if self._taken < self.count:
                self._taken += 1
                return
            turn = threading.Event()
            self._waiting.append(turn)
        turn.wait(timeout)
        with self._lock:
            if not turn.is_set():
                self._waiting.remove(turn)
                raise DatabaseUnavailableError("Timed out waiting for a database connection.")

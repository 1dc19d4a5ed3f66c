"""Makes a step's batches smaller after a timeout, so that the same batch cannot fail for good."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from psycopg.errors import QueryCanceled


class BatchSize:
    """Falls to a quarter after a timeout, and grows back slowly, since each timeout is costly."""

    def __init__(self) -> None:
        self._fraction = 1.0

    @contextmanager
    def up_to(self, maximum: int) -> Iterator[int]:
        """Yield the size for the batch that runs in the ``with`` block."""
        try:
            yield max(1, int(maximum * self._fraction))
        except QueryCanceled:
            self._fraction = max(1 / maximum, self._fraction / 4)
            raise
        self._fraction = min(1.0, self._fraction * 1.05)

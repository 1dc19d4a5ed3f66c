"""Makes a step's batches smaller after a failure, so that the same batch cannot fail for good."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import psycopg


def _is_timeout(error: psycopg.Error) -> bool:
    return isinstance(error, psycopg.errors.QueryCanceled)


class BatchSize:
    """Falls to a quarter after a failure, and grows back slowly, since each failure is costly."""

    def __init__(self) -> None:
        self._fraction = 1.0

    def of(self, maximum: int) -> int:
        """Return the size of the next batch."""
        return max(1, int(maximum * self._fraction))

    @contextmanager
    def up_to(
        self, maximum: int, shrinks_on: Callable[[psycopg.Error], bool] = _is_timeout
    ) -> Iterator[int]:
        """Yield the size for the batch that runs in the ``with`` block."""
        try:
            yield self.of(maximum)
        except psycopg.Error as error:
            if shrinks_on(error):
                self._fraction = max(1 / maximum, self._fraction / 4)
            raise
        self._fraction = min(1.0, self._fraction * 1.05)

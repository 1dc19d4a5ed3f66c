"""Where the next read of an outbox table starts.

Reading from the table's beginning would be right, but slow: while any long transaction is open, the
index keeps every row that was deleted. Reading after the last id would be fast, but wrong: ids
commit out of order. So a read starts at a floor that trails the newest id by a second or two, and
lower if a transaction has ended that may have older ids. It then sees every committed row that is
older than those it returns, which keeps the order.

A sweep from the beginning finds what breaks these assumptions: ids that were cached, set by hand or
started again. So no row is lost, whatever the floor.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from typing import Final

BEGINNING: Final = -(2**62)

TRAIL_SECONDS: Final = 1.0
"""Covers the moment between an INSERT's taking its id and its transaction's becoming visible."""

SWEEP_SECONDS: Final = 5.0
_SWEEP_SHARE: Final = 0.02  # of the time, at most


class Cursor:
    """Call ``advance`` after each read whose rows were all dealt with.

    Attributes:
        floors: for each transaction that was open at the last read, the floor at the time when it
            was first seen. A read that sees it ended must start there.
        sweep_seconds: how long the last sweep's first read took.
    """

    def __init__(self) -> None:
        self.floors: dict[int, int] = {}
        self.sweep_seconds = 0.0
        self._floor = self._next_floor = self._newest = BEGINNING
        self._raised_at = -math.inf
        self._resume: int | None = BEGINNING  # where a read that was cut short goes on
        self._is_sweeping = True
        self._swept_at = -math.inf

    @property
    def start(self) -> int:
        """The id after which to read, unless one of ``floors`` applies."""
        return self._floor if self._resume is None else min(self._floor, self._resume)

    def sweep(self) -> None:
        """Start the next read at the beginning."""
        self._resume = BEGINNING
        self._is_sweeping = True

    def advance(
        self,
        ids: Sequence[int],
        open_transactions: Collection[int],
        *,
        is_full: bool,
        began: float,
        ended: float,
    ) -> None:
        """Note a read's ids, in order, and its times. ``is_full`` means that more may wait."""
        if self._resume == BEGINNING:
            self.sweep_seconds = ended - began
            self._swept_at = ended
        self.floors = {xid: self.floors.get(xid, self._floor) for xid in open_transactions}
        last = ids[-1] if ids else self._resume
        self._resume = last if is_full else None
        if ids:
            self._newest = max(self._newest, ids[-1])
        if self._is_sweeping and not is_full:
            self._end_sweep(last)
        if began - self._raised_at >= TRAIL_SECONDS:
            self._floor = self._next_floor
            self._next_floor = self._newest
            self._raised_at = ended
        if ended - self._swept_at >= max(SWEEP_SECONDS, self.sweep_seconds / _SWEEP_SHARE):
            self.sweep()

    def _end_sweep(self, last: int | None) -> None:
        """If even the newest row was below the floor, the table's ids have started again."""
        self._is_sweeping = False
        if last is not None and BEGINNING < last <= self._floor:
            self._floor = self._next_floor = self._newest = last

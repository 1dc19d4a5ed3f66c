"""Decides at which id the next read of an outbox table starts.

Always reading from the beginning would be correct but slow: while any long transaction is open, the
index keeps every deleted row. Reading after the last id would be fast but wrong, because ids commit
out of order. So a read starts at a "floor", the id that was newest a second or two ago. It starts
lower if a transaction has just ended that may have inserted lower ids. A read thus sees every
committed row older than the rows it returns, which preserves their order.

A periodic "sweep" reads from the beginning. It finds the rows that break these assumptions, because
their ids were cached, set by hand or taken from a restarted sequence. So no row is ever lost.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from typing import Final

ID_BELOW_ALL_ROWS: Final = -(2**62)

READ_LOOKBACK_SECONDS: Final = 1.0
"""How far a read's starting id (the floor) lags behind the newest id.

This covers the gap between an INSERT taking its id and its transaction showing up in snapshots.
"""

FULL_SWEEP_INTERVAL_SECONDS: Final = 5.0
# The largest fraction of time spent on sweeps, which reread the outbox table from its beginning.
_MAX_SWEEP_TIME_FRACTION: Final = 0.02


class OutboxCursor:
    """The read position in an outbox table. Call ``advance`` after handling a read's rows.

    Attributes:
        floors: by id of each transaction that was open at the last read, the floor when that
            transaction was first seen. Once it has ended, the next read starts at that floor.
        sweep_seconds: how long the last sweep's first read took.
    """

    def __init__(self) -> None:
        self.floors: dict[int, int] = {}
        self.sweep_seconds = 0.0
        self._floor = self._next_floor = self._newest_id = ID_BELOW_ALL_ROWS
        self._floor_raised_at = -math.inf
        # The id after which to continue, if the last read returned a full batch.
        self._resume_after_id: int | None = ID_BELOW_ALL_ROWS
        self._is_sweeping = True
        self._swept_at = -math.inf

    @property
    def next_read_lower_bound(self) -> int:
        """The id after which the next read starts, unless a transaction in ``floors`` has ended."""
        return (
            self._floor
            if self._resume_after_id is None
            else min(self._floor, self._resume_after_id)
        )

    def restart_from_beginning(self) -> None:
        """Start the next read at the beginning of the outbox table."""
        self._resume_after_id = ID_BELOW_ALL_ROWS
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
        """Move past the sorted ids that a read returned. After a full batch, more rows may wait."""
        if self._resume_after_id == ID_BELOW_ALL_ROWS:
            self.sweep_seconds = ended - began
            self._swept_at = ended
        self.floors = {xid: self.floors.get(xid, self._floor) for xid in open_transactions}
        last_id = ids[-1] if ids else self._resume_after_id
        self._resume_after_id = last_id if is_full else None
        if ids:
            self._newest_id = max(self._newest_id, ids[-1])
        if self._is_sweeping and not is_full:
            self._end_sweep(last_id)
        if began - self._floor_raised_at >= READ_LOOKBACK_SECONDS:
            self._floor = self._next_floor
            self._next_floor = self._newest_id
            self._floor_raised_at = ended
        sweep_interval = max(
            FULL_SWEEP_INTERVAL_SECONDS, self.sweep_seconds / _MAX_SWEEP_TIME_FRACTION
        )
        if ended - self._swept_at >= sweep_interval:
            self.restart_from_beginning()

    def _end_sweep(self, last_id: int | None) -> None:
        """End a sweep. Lower the floor if all ids were below it: the sequence has restarted."""
        self._is_sweeping = False
        if last_id is not None and ID_BELOW_ALL_ROWS < last_id <= self._floor:
            self._floor = self._next_floor = self._newest_id = last_id

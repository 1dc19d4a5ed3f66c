"""Decides at which id the next read of an outbox table starts.

Always reading from the beginning would be correct but slow: while any long transaction is open, the
index keeps every deleted row. Reading after the last id would be fast but wrong, because ids commit
out of order. So a read starts at a "floor", the id that was newest a second or two ago. It starts
lower if a transaction has just ended that may have inserted lower ids. A read thus sees every
committed row older than the rows it returns, which preserves their order.

A periodic "sweep" reads from the beginning. It finds the rows that break these assumptions, because
their ids were cached, set by hand or taken from a restarted sequence. So no row is ever lost.
A large table is swept only if PostgreSQL's statistics show a write, or else once an hour.
"""

import math
from collections.abc import Collection, Sequence
from typing import Final, NamedTuple

ID_BELOW_ALL_ROWS: Final = -(2**62)

READ_LOOKBACK_SECONDS: Final = 1.0
"""How far a read's starting id (the floor) lags behind the newest id.

This covers the gap between an INSERT taking its id and its transaction showing up in snapshots.
"""

FULL_SWEEP_INTERVAL_SECONDS: Final = 5.0
# The largest fraction of time spent on sweeps, which reread the outbox table from its beginning.
_MAX_SWEEP_TIME_FRACTION: Final = 0.02
_UNCHANGED_SWEEP_INTERVAL_SECONDS: Final = 3600.0


class TableVersion(NamedTuple):
    """A table in one run of its server, and a count of its writes. None means "may be changed"."""

    run: str
    writes: int | None


class Checkpoint(NamedTuple):
    """No row up to ``floor`` waits. The other fields are the table's version at its last sweep."""

    run: str
    writes: int | None
    floor: int


class OutboxCursor:
    """The read position in an outbox table. Call ``advance`` after handling a read's rows.

    Attributes:
        floors: by id of each transaction that was open at the last read, the floor when that
            transaction was first seen. Once it has ended, the next read starts at that floor.
        sweep_seconds: how long the last sweep took to reach a waiting row, or the end.
    """

    def __init__(self) -> None:
        self.floors: dict[int, int] = {}
        self.sweep_seconds = self._previous_sweep_seconds = 0.0
        self._floor = self._next_floor = self.newest_id = ID_BELOW_ALL_ROWS
        self._floor_raised_at = -math.inf
        # The id after which to continue, if the last read did not reach the table's end.
        self._resume_after_id: int | None = ID_BELOW_ALL_ROWS
        self._is_sweeping = True
        self._last_swept_id: int | None = None
        self._swept_version: TableVersion | None = None
        self._swept_at = self._checked_at = -math.inf

    @property
    def next_read_lower_bound(self) -> int:
        """The id after which the next read starts, unless a transaction in ``floors`` has ended."""
        return (
            self._floor
            if self._resume_after_id is None
            else min(self._floor, self._resume_after_id)
        )

    @property
    def checkpoint(self) -> Checkpoint | None:
        """Where another cursor may start, provided that no read has skipped a row."""
        if self._swept_version is None:
            return None
        floor = min([self.next_read_lower_bound, *self.floors.values()])
        return Checkpoint(*self._swept_version, floor)

    def start_at(self, checkpoint: Checkpoint, now: float) -> None:
        """Continue where another cursor was, in the same run of the server."""
        self._floor = self._next_floor = self.newest_id = checkpoint.floor
        self._resume_after_id = None
        self._is_sweeping = False
        self._swept_version = TableVersion(checkpoint.run, checkpoint.writes)
        self._swept_at = now

    def restart_from_beginning(self) -> None:
        """Start the next read at the beginning of the outbox table."""
        self._resume_after_id = ID_BELOW_ALL_ROWS
        self._is_sweeping = True
        self._last_swept_id = None
        self._previous_sweep_seconds = self.sweep_seconds
        self.sweep_seconds = 0.0

    def continue_after(self, id_: int) -> None:
        """Start the next read after this id, or earlier."""
        self._resume_after_id = id_

    def is_sweep_due(self, now: float) -> bool:
        """Return whether it is time for ``sweep_if_changed``."""
        cost = min(self.sweep_seconds, self._previous_sweep_seconds)  # one may have met a lock
        interval = max(FULL_SWEEP_INTERVAL_SECONDS, cost / _MAX_SWEEP_TIME_FRACTION)
        return now - self._checked_at >= interval

    def sweep_if_changed(self, version: TableVersion | None, now: float) -> None:
        """Start a sweep, unless the table is known to be as it was at the last one."""
        self._checked_at = now
        is_unchanged = version and version.writes is not None and version == self._swept_version
        if is_unchanged and now < self._swept_at + _UNCHANGED_SWEEP_INTERVAL_SECONDS:
            return
        self._swept_version = version
        self._swept_at = now
        self.restart_from_beginning()

    def advance(
        self,
        ids: Sequence[int],
        open_transactions: Collection[int],
        *,
        stopped_at: int | None,
        newest_id: int | None,
        began: float,
        ended: float,
    ) -> None:
        """Move past the sorted ids that a read returned.

        ``stopped_at`` is the last id that it looked at, or None if it reached the table's end.
        ``newest_id`` is the table's highest, if that is known.
        """
        if self._is_sweeping and self._last_swept_id is None:
            self.sweep_seconds += ended - began
            self._checked_at = ended
        self.floors = {xid: self.floors.get(xid, self._floor) for xid in open_transactions}
        self._resume_after_id = stopped_at
        seen = (self.newest_id, newest_id, stopped_at, *ids[-1:])
        self.newest_id = max(id_ for id_ in seen if id_ is not None)
        if self._is_sweeping and ids:
            self._last_swept_id = ids[-1]
        if self._is_sweeping and stopped_at is None:
            self._end_sweep()
        if began - self._floor_raised_at >= READ_LOOKBACK_SECONDS:
            self._floor = self._next_floor
            self._next_floor = self.newest_id
            self._floor_raised_at = ended

    def _end_sweep(self) -> None:
        """End a sweep. Lower the floor if all ids were below it: the sequence has restarted."""
        self._is_sweeping = False
        if self._last_swept_id is not None and self._last_swept_id <= self._floor:
            self._floor = self._next_floor = self.newest_id = self._last_swept_id

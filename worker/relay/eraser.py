"""Deletes a source's rows of removed tenants and erased events.

The table has no index but the id, so one scan, in steps, serves all the erasures that are queued.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Final

from fencepost.relay.cursor import ID_BELOW_ALL_ROWS
from fencepost.relay.rows import Row
from fencepost.store.relay import erasures, finished
from fencepost.store.relay.erasures import Erasure
from fencepost.store.relay.sources import SourceLease
from fencepost.worker.relay.intake import SharedRelayResources
from fencepost.worker.relay.reader import SourceReader

_RETRY_SECONDS: Final = 60.0  # after a trigger or rule has kept a row


class SourceEraser:
    """Runs in the relay's thread, and leaves the source alone while nothing is queued."""

    def __init__(
        self, context: SharedRelayResources, lease: SourceLease, reader: SourceReader
    ) -> None:
        self._db = context.db
        self._clock = context.clock
        self._lease = lease
        self._reader = reader
        self._source = reader.source
        self._writer = reader.event_writer
        self._erasures: list[Erasure] = []
        self._next_scan_at = -math.inf
        self._after = ID_BELOW_ALL_ROWS

    def run(self) -> bool:
        """Take one step of a scan, if there is anything to erase. Return whether there was."""
        if not self._erasures and self._clock() >= self._next_scan_at:
            with self._db.borrow() as conn:
                self._erasures = list(erasures.list_queued(conn, self._lease))
            self._after = ID_BELOW_ALL_ROWS
        if not self._erasures:
            return False
        stopped_at = self._erase_next_rows()
        if stopped_at is None:
            with self._db.borrow() as conn:
                erasures.confirm(conn, self._erasures)
            self._erasures = []
        else:
            self._after = stopped_at
        return True

    def _postpone(self, tenants: Collection[str | None]) -> None:
        """Leave these tenants' erasures to a later scan."""
        self._erasures = [each for each in self._erasures if each.tenant not in tenants]

    def _erase_next_rows(self) -> int | None:
        """Return the id after which the scan goes on, or None at the table's end."""
        with self._source.borrow_outbox() as outbox:
            found = erasures.find_rows(outbox, self._erasures, after=self._after)
        if not found.relayed_at:
            return found.stopped_at
        with self._source.borrow_outbox() as outbox:
            read = finished.read_rows(outbox, self._reader.read_params(), found.relayed_at)
        certain, likely = self._choose_rows(read.rows, found.relayed_at)
        deleted = certain.copy()
        if likely:
            outcome = self._writer.write_rows_as_events(likely)
            done = {row.id for row in outcome.relayed_or_refused_rows}
            self._reader.remove_relayed_rows(replace(outcome, to_erase=done), is_kept=False)
            self._postpone({row.tenant for row in likely if row.id not in done})
            deleted += [row for row in outcome.relayed_or_refused_rows if not row.is_left]
        if certain:
            with self._source.borrow_outbox() as outbox:
                finished.erase_rows(outbox, certain)
        self._postpone_if_still_there(deleted)
        return read.stopped_at if read.is_full else found.stopped_at

    def _postpone_if_still_there(self, rows: Sequence[Row]) -> None:
        with self._source.borrow_outbox() as outbox:
            read = finished.read_rows(outbox, self._reader.read_params(), [row.id for row in rows])
        if read.rows:
            self._postpone({row.tenant for row in read.rows})
            self._next_scan_at = self._clock() + _RETRY_SECONDS

    def _choose_rows(
        self, rows: Sequence[Row], relayed_at: Mapping[int, float | None]
    ) -> tuple[list[Row], list[Row]]:
        """Return the rows to delete, and those that must be stored or refused before that."""
        tenants = {each.tenant for each in self._erasures if not each.event}
        events = {(each.tenant, each.event) for each in self._erasures if each.event}
        keys = {(e.tenant, e.idempotency_key) for e in self._erasures if e.idempotency_key}
        with self._db.borrow() as conn:
            successors = erasures.list_successors(conn, tenants)
        certain = []
        likely = []
        rows = [replace(row, relayed_at=relayed_at[row.id]) for row in rows]
        for row, identity in zip(rows, self._writer.identify(rows), strict=True):
            is_kept = row.relayed_at is not None
            created_again_at = successors.get(row.tenant or "", math.inf)
            is_removed = row.tenant in tenants and (row.relayed_at or math.inf) <= created_again_at
            is_repeat = (row.tenant, row.idempotency_key) in keys
            if identity.is_stored:
                is_erased = (row.tenant, identity.id) in events
            else:  # a kept row may be a repeat, be changed, or have outlived its event
                is_erased = is_kept and (is_repeat or (row.tenant, row.event_id) in events)
            if is_erased or (is_kept and is_removed):
                certain.append(row)
            elif is_removed or is_repeat:
                likely.append(row)
        return certain, likely

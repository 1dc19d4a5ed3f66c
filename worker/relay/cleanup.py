"""A relay's work beside new rows: it retries refused rows, and deletes those that were kept."""

from dataclasses import replace
from datetime import datetime, timedelta
from typing import Final

from fencepost.relay.cursor import ID_BELOW_ALL_ROWS
from fencepost.relay.rows import Row
from fencepost.store.relay import finished, refusals
from fencepost.store.relay.sources import SourceLease
from fencepost.worker.relay.eraser import SourceEraser
from fencepost.worker.relay.intake import SharedRelayResources
from fencepost.worker.relay.reader import SourceReader

_RETENTION_RESCAN_EVERY_SECONDS: Final = 30.0


class SourceCleanup:
    """Runs in the relay's thread, every few seconds."""

    def __init__(
        self, context: SharedRelayResources, lease: SourceLease, reader: SourceReader
    ) -> None:
        self._context = context
        self._clock = context.clock
        self._lease = lease
        self._reader = reader
        self._source = reader.source
        self._event_writer = reader.event_writer
        self._eraser = SourceEraser(context, lease, reader)
        # The scan for relayed rows that are old enough to delete continues after this id. It is
        # None between the scans of a source that keeps no rows.
        self._expiry_scan_cursor: int | None = ID_BELOW_ALL_ROWS
        self._expiry_began_at = context.clock()
        self._is_first_maintenance = True

    def run(self) -> bool:
        """Check the lease, then erase, retry and expire rows. Return whether work remains."""
        now = self._event_writer.check_lease_and_data_loss()
        if self._is_first_maintenance:
            with self._context.db.borrow() as conn:
                refusals.retry_rows_that_lacked_key(conn, self._lease)
            self._is_first_maintenance = False
        has_more = self._eraser.run()
        has_more |= self._retry_refused_rows()
        has_more |= self._discard_or_retry_oversized()
        return self._delete_rows_past_retention(now) or has_more

    def _retry_refused_rows(self) -> bool:
        with self._context.db.borrow() as conn:
            keyring = self._context.producer.keyring
            rows = refusals.read_rows_to_retry(conn, self._lease, keyring, self._clock())
        finished_rows = (
            self._event_writer.write_rows_as_events(rows).relayed_or_refused_rows if rows else []
        )
        if finished_rows:
            with self._context.db.borrow() as conn:
                refusals.delete_resolved_refusals(conn, [row.event_id for row in finished_rows])
        return bool(finished_rows)

    def _discard_or_retry_oversized(self) -> bool:
        """Apply discards and one retry to oversized rows. Return whether a row was retried."""
        with self._context.db.borrow() as conn:
            oversized = refusals.list_oversized_rows(conn, self._lease, self._clock())
        for refusal in oversized:
            if not refusal.is_retrying:
                self._delete_oversized_row(refusal)
        return any(self._retry_oversized_row(row) for row in oversized if row.is_retrying)

    def _read_oversized_row(self, refusal: refusals.OversizedSourceRow) -> list[Row]:
        """Return a refusal's row, unless a restore has removed it or given its id to another."""
        with self._source.borrow_outbox() as outbox:
            read = finished.read_oversized_row(outbox, self._reader.read_params(), refusal.row_id)
        return [
            replace(row, published=refusal.published, inserted=None, undated_since=None)
            for row in read.rows
            if row.event_id == (refusal.original_id or refusal.id)
        ]

    def _delete_oversized_row(self, refusal: refusals.OversizedSourceRow) -> None:
        rows = self._read_oversized_row(refusal)
        with self._source.borrow_outbox() as outbox:
            finished.delete_rows(outbox, rows)
        with self._context.db.borrow() as conn:
            refusals.mark_oversized_rows_deleted(conn, [refusal.id])

    def _retry_oversized_row(self, refusal: refusals.OversizedSourceRow) -> bool:
        """Relay a row with its first publish time. Return False if it must be tried again."""
        if rows := self._read_oversized_row(refusal):
            outcome = self._event_writer.write_rows_as_events(rows)
            if not outcome.relayed_or_refused_rows:
                return False
            self._reader.remove_relayed_rows(outcome, is_kept=self._lease.keep_seconds > 0)
        with self._context.db.borrow() as conn:
            refusals.delete_resolved_refusals(conn, [refusal.id])
        return True

    def _delete_rows_past_retention(self, now: datetime) -> bool:
        """Delete a batch of relayed rows that are past retention. Return whether more may remain.

        The rows are relayed once more first, in case our database has lost their events.
        """
        after = self._expiry_scan_cursor
        if after is None:
            self._restart_retention_scan_if_due()
            return False
        keep = timedelta(seconds=self._lease.keep_seconds)
        with self._source.borrow_outbox() as outbox:
            read = finished.read_rows_relayed_before(
                outbox, self._reader.read_params(), after=after, before=now - keep
            )
        if read.rows:
            outcome = self._event_writer.write_rows_as_events(read.rows)
            read = read.cut(outcome.cut_at)
            self._reader.remove_relayed_rows(outcome, is_kept=False)
            self._expiry_scan_cursor = read.rows[-1].id
        if read.stopped_at is not None:
            self._expiry_scan_cursor = read.stopped_at
        else:
            if not keep and not read.rows:
                self._expiry_scan_cursor = None
            self._restart_retention_scan_if_due()
        return read.is_full

    def _restart_retention_scan_if_due(self) -> None:
        """Periodically restart the scan for expired rows, to find rows relayed out of id order."""
        if self._clock() >= self._expiry_began_at + _RETENTION_RESCAN_EVERY_SECONDS:
            self._expiry_scan_cursor = ID_BELOW_ALL_ROWS
            self._expiry_began_at = self._clock()

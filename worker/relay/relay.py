"""The step that relays one source: read a batch, write its events, then remove its rows.

After a crash between writing and removing, the rows are read again. Their event ids show that they
were already relayed, so no event is duplicated.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Final

import psycopg

from fencepost.encryption.keyring import Keyring
from fencepost.errors import DatabaseUnavailableError, FencepostError
from fencepost.relay.cursor import ID_BELOW_ALL_ROWS, OutboxCursor
from fencepost.relay.rows import Row
from fencepost.relay.times import LocalAndSourceTime
from fencepost.store.relay import refusals
from fencepost.store.relay.outbox import OutboxReadParams, OutboxReadResult
from fencepost.store.relay.sources import (
    RelayStatus,
    SourceLease,
    SourceLeaseLostError,
    decrypt_url,
)
from fencepost.store.sending.refused_rows import first_line_of_error
from fencepost.worker.relay.intake import (
    MAX_BATCH_CHECK_SECONDS,
    BatchWriteResult,
    NodeLostEventsError,
    SharedRelayResources,
    SourceEventWriter,
)
from fencepost.worker.relay.link import AbortableConnection
from fencepost.worker.relay.source import SourceConnection

log = logging.getLogger(__name__)

BUSY_POLL_SECONDS: Final = 0.03
IDLE_POLL_SECONDS: Final = 0.2
# For how long after the last relayed row the source is polled every BUSY_POLL_SECONDS.
_FAST_POLL_DURATION_SECONDS: Final = 2.0
_RETRY_AFTER_ERROR_SECONDS: Final = 1.0
_MAINTENANCE_INTERVAL_SECONDS: Final = 2.0
_MEASURE_BACKLOG_EVERY_SECONDS: Final = 1.0
_MIN_BLOCKED_TENANT_RETRY_SECONDS: Final = 0.1
_RETENTION_RESCAN_EVERY_SECONDS: Final = 30.0

MAX_SOURCE_ROW_READ_BYTES: Final = 8 * 1024**2
"""A row is left in its source if it exceeds both this size and the payload limit."""
_ROW_OVERHEAD_BYTES: Final = 64 * 1024


class Relay:
    """Relays a source for as long as its lease is renewed.

    Attributes:
        valid_until: the earliest time at which the lease can expire. After it, relaying stops.
        is_lost: a database has refused the lease's token.
        failing_since: when the current run of failures began, or None if the last batch worked.
    """

    def __init__(
        self,
        context: SharedRelayResources,
        lease: SourceLease,
        endpoint_keyring: Keyring,
        *,
        valid_until: float,
    ) -> None:
        self.lease = lease
        self.valid_until = valid_until
        self.is_lost = False
        self.failing_since: float | None = None
        self.on_change: Callable[[], None] = lambda: None
        """Called when the relay's status has changed and should be stored at once."""
        self._context = context
        self._clock = context.clock
        self._source = SourceConnection(
            lambda: decrypt_url(endpoint_keyring, lease.source_id, lease.url_sealed),
            lease.schema,
            on_connect=self._reset_outbox_read_position,
            clock=context.clock,
        )
        self._event_writer = SourceEventWriter(context, lease, unmark=self._requeue_relayed_rows)
        self._cursor = OutboxCursor()
        self._problem = lease.problem
        self._caught_up: LocalAndSourceTime | None = None
        if lease.caught_up_ago is not None and lease.caught_up_by_source is not None:
            self._caught_up = LocalAndSourceTime(
                context.clock() - lease.caught_up_ago, lease.caught_up_by_source
            )
        # The number of rows that await the relay, the oldest one's age in seconds, and when both
        # were measured.
        self._backlog: tuple[int, float, float] | None = None
        self._first_held_row_id: int | None = None
        # Reads skip the tenants whose schema checks were slow, until the others have had a turn.
        self._slow_tenants: set[str] = set()
        self._skip_slow_tenants_until = -math.inf
        # The scan for relayed rows that are old enough to delete continues after this id. It is
        # None once the source keeps no relayed rows.
        self._expiry_scan_cursor: int | None = ID_BELOW_ALL_ROWS
        self._expiry_began_at = context.clock()
        self._is_first_maintenance = True
        self._last_row_at = -math.inf
        self._maintained_at = -math.inf
        self._released_at = -math.inf

    def __call__(self) -> float:
        """Relay one batch, and return the seconds until the next."""
        if self.is_lost or self._clock() > self.valid_until:
            self.close()
            return IDLE_POLL_SECONDS
        try:
            pause = self._maintain_and_relay_batch()
        except SourceLeaseLostError:
            self.is_lost = True
            self.on_change()
            return 0
        except NodeLostEventsError:
            return 0
        except DatabaseUnavailableError:
            raise
        except FencepostError as error:
            self._record_failure(str(error))
            return _RETRY_AFTER_ERROR_SECONDS
        except Exception as error:
            if isinstance(error, psycopg.Error):
                why = first_line_of_error(error)
            else:
                why = type(error).__name__
            self._record_failure(f"its events cannot be written: {why}")
            raise
        self.failing_since = None
        away = [
            f"node {name} is away: {why}" for name, why in self._event_writer.nodes.away.items()
        ]
        if away and self._event_writer.held:
            self._report_problem_if_changed(f"some tenants' rows wait, because {away[0]}")
        else:
            self._report_problem_if_changed(None)
        return pause

    def current_status(self) -> RelayStatus:
        """Return the source's current status and backlog. Any thread may call this."""
        now = self._clock()
        caught_up = self._caught_up
        backlog, lag, measured_at = self._backlog or (None, None, None)
        return RelayStatus(
            problem=self._problem,
            backlog=backlog,
            lag=lag,
            read_ago=None if measured_at is None else now - measured_at,
            caught_up_ago=None if caught_up is None else now - caught_up.ours,
            caught_up_by_source=None if caught_up is None else caught_up.theirs,
        )

    def list_open_connections(self) -> list[AbortableConnection]:
        """Return the connections that a frozen server could block. Any thread may call this."""
        return [
            *filter(None, [self._source.link]),
            *self._event_writer.nodes.list_open_connections(),
        ]

    def close(self) -> None:
        """Close the connections."""
        self._source.close()
        self._event_writer.close()

    def _maintain_and_relay_batch(self) -> float:
        has_more = False
        if self._clock() >= self._maintained_at + _MAINTENANCE_INTERVAL_SECONDS:
            has_more = self._run_checks_retries_and_cleanup()
            self._maintained_at = -math.inf if has_more else self._clock()
        self._resume_reachable_tenants()
        read = self._relay_next_batch()
        has_more |= self._resume_slow_tenants(read)
        if read.is_full or has_more:
            return 0
        self._source.reset_statement_timeout()
        is_busy = (
            self._event_writer.held
            or self._clock() < self._last_row_at + _FAST_POLL_DURATION_SECONDS
        )
        return BUSY_POLL_SECONDS if is_busy else IDLE_POLL_SECONDS

    def _relay_next_batch(self) -> OutboxReadResult:
        params = self._outbox_read_params()
        params = replace(params, held=[*params.held, *self._slow_tenants])
        with self._source.borrow_outbox() as outbox:
            read = outbox.read_waiting_rows(self._cursor, params)
        if read.rows:
            outcome = self._event_writer.write_rows_as_events(read.rows)
            read = _without_unchecked_rows(read, outcome)
            if outcome.slowest_tenant is not None:
                self._slow_tenants.add(outcome.slowest_tenant)
                self._skip_slow_tenants_until = self._clock() + MAX_BATCH_CHECK_SECONDS
            self._remove_relayed_rows(outcome, is_kept=self.lease.keep_seconds > 0)
            self._record_first_unrelayed_row(read.rows, outcome)
            self._last_row_at = self._clock()
        self._cursor.advance(
            [row.id for row in read.rows],
            read.open_transactions,
            is_full=read.is_full,
            began=read.began,
            ended=read.ended.ours,
        )
        self._measure_backlog(read)
        return read

    def _resume_slow_tenants(self, read: OutboxReadResult) -> bool:
        """Go back to the skipped rows, and return True, once other tenants have had their turn."""
        is_others_turn = read.is_full and read.began < self._skip_slow_tenants_until
        if not self._slow_tenants or is_others_turn:
            return False
        self._slow_tenants.clear()
        self._cursor.restart_from_beginning()
        return True

    def _outbox_read_params(self) -> OutboxReadParams:
        limit = self._event_writer.max_payload_bytes + _ROW_OVERHEAD_BYTES
        return OutboxReadParams(
            list(self._event_writer.held), max(limit, MAX_SOURCE_ROW_READ_BYTES), self._caught_up
        )

    def _remove_relayed_rows(self, outcome: BatchWriteResult, *, is_kept: bool) -> None:
        """Delete the finished rows, or mark them as relayed if the source keeps rows.

        A row that was too large to copy is always marked and never deleted here.
        """
        with self._source.borrow_outbox() as outbox:
            outbox.mark_relayed(
                [row for row in outcome.relayed_or_refused_rows if row.is_left], None
            )
        if not is_kept:
            with self._source.borrow_outbox() as outbox:
                outbox.delete_rows(
                    [row for row in outcome.relayed_or_refused_rows if not row.is_left]
                )
            return
        for at, rows in outcome.done.items():
            with self._source.borrow_outbox() as outbox:
                outbox.mark_relayed([row for row in rows if not row.is_left], at)

    # Tenants whose rows must wait, because their node is unreachable or they are changing nodes

    def _record_first_unrelayed_row(self, rows: Sequence[Row], outcome: BatchWriteResult) -> None:
        finished_ids = {row.id for row in outcome.relayed_or_refused_rows}
        waiting = [row.id for row in rows if row.id not in finished_ids]
        if self._first_held_row_id is not None:
            waiting.append(self._first_held_row_id)
        self._first_held_row_id = min(waiting, default=None)

    def _resume_reachable_tenants(self) -> None:
        """Release the held tenants whose node is reachable, and reread the outbox from its start.

        The cursor has already passed their rows. The pause limits the time spent on such sweeps.
        """
        pause = max(_MIN_BLOCKED_TENANT_RETRY_SECONDS, 5 * self._cursor.sweep_seconds)
        if not self._event_writer.held or self._clock() < self._released_at + pause:
            return
        self._released_at = self._clock()
        if self._event_writer.resume_reachable_tenants():
            self._cursor.restart_from_beginning()
        if not self._event_writer.held:
            self._first_held_row_id = None

    # The relay's status: its backlog and its current problem

    def _measure_backlog(self, read: OutboxReadResult) -> None:
        is_first = self._backlog is None
        if not (read.is_full or self._event_writer.held or self._slow_tenants):
            self._caught_up = LocalAndSourceTime(read.began, read.ended.theirs)
            self._backlog = (0, 0.0, read.began)
        elif (
            self._backlog is None
            or self._clock() >= self._backlog[2] + _MEASURE_BACKLOG_EVERY_SECONDS
        ):
            start_ids = [row.id for row in read.rows[-1:]]
            if self._first_held_row_id:
                start_ids.append(self._first_held_row_id)
            if self._slow_tenants:
                start_ids.append(ID_BELOW_ALL_ROWS)
            with self._source.borrow_outbox() as outbox:
                count, lag = outbox.measure_backlog(
                    min(start_ids, default=ID_BELOW_ALL_ROWS), self._caught_up
                )
            self._backlog = (count, lag, self._clock())
        if is_first:
            self.on_change()

    def _record_failure(self, problem: str) -> None:
        if self.failing_since is None:
            self.failing_since = self._clock()
        self._report_problem_if_changed(problem)

    def _report_problem_if_changed(self, problem: str | None) -> None:
        if problem == self._problem:
            return
        if problem:
            log.warning("source.failing source=%s error=%r", self.lease.name, problem)
        else:
            log.info("source.recovered source=%s", self.lease.name)
        self._problem = problem
        self.on_change()

    # Maintenance that runs every few seconds

    def _run_checks_retries_and_cleanup(self) -> bool:
        """Check the nodes, retry refused rows, delete expired ones. Return whether work remains."""
        now = self._event_writer.check_lease_and_node_data_loss()
        if self._is_first_maintenance:
            with self._context.db.borrow() as conn:
                refusals.retry_rows_that_lacked_key(conn, self.lease)
            self._is_first_maintenance = False
        has_retried = self._retry_refused_rows()
        with self._source.borrow_outbox() as outbox:
            # Check the outbox table again: if row-level security has been turned on since the last
            # check, it would hide rows without any error.
            outbox.check_usable()
        has_retried |= self._discard_or_retry_oversized()
        return self._delete_rows_past_retention(now) or has_retried

    def _retry_refused_rows(self) -> bool:
        with self._context.db.borrow() as conn:
            keyring = self._context.producer.keyring
            rows = refusals.read_rows_to_retry(conn, self.lease, keyring, self._clock())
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
            oversized = refusals.list_oversized_rows(conn, self.lease, self._clock())
        if discarded := [row for row in oversized if not row.is_retrying]:
            with self._source.borrow_outbox() as outbox:
                outbox.delete_oversized_rows([row.row_id for row in discarded])
            with self._context.db.borrow() as conn:
                refusals.mark_oversized_rows_deleted(conn, [row.id for row in discarded])
        return any(self._retry_oversized_row(row) for row in oversized if row.is_retrying)

    def _retry_oversized_row(self, refusal: refusals.OversizedSourceRow) -> bool:
        """Relay a row with its first publish time. Return False if it must wait for its node."""
        with self._source.borrow_outbox() as outbox:
            read = outbox.read_oversized_row(self._outbox_read_params(), refusal.row_id)
        # After a restore of the source, the row may be gone, or its id may be another row's.
        if read.rows and read.rows[0].event_id == refusal.id:
            outcome = self._event_writer.write_rows_as_events(
                [replace(read.rows[0], published=refusal.published)]
            )
            if not outcome.relayed_or_refused_rows:
                return False
            self._remove_relayed_rows(outcome, is_kept=self.lease.keep_seconds > 0)
        with self._context.db.borrow() as conn:
            refusals.delete_resolved_refusals(conn, [refusal.id])
        return True

    def _delete_rows_past_retention(self, now: datetime) -> bool:
        """Delete a batch of relayed rows that are past retention. Return whether more may remain.

        The rows are relayed once more first, in case a node has lost their events.
        """
        after = self._expiry_scan_cursor
        if after is None:
            return False
        keep = timedelta(seconds=self.lease.keep_seconds)
        retention_cutoff = now - self._context.retention
        with self._source.borrow_outbox() as outbox:
            if outbox.delete_relayed_before(after=after, cutoff=retention_cutoff):
                return True
        with self._source.borrow_outbox() as outbox:
            read = outbox.read_rows_relayed_before(
                self._outbox_read_params(), after=after, before=now - keep
            )
        if read.rows:
            outcome = self._event_writer.write_rows_as_events(read.rows)
            read = _without_unchecked_rows(read, outcome)
            self._remove_relayed_rows(outcome, is_kept=False)
            self._expiry_scan_cursor = read.rows[-1].id
        elif not keep and after == ID_BELOW_ALL_ROWS and not self._event_writer.held:
            self._expiry_scan_cursor = None
        if self._expiry_scan_cursor is not None and not read.is_full:
            self._restart_retention_scan_if_due()
        return read.is_full

    def _restart_retention_scan_if_due(self) -> None:
        """Periodically restart the scan for expired rows, to find rows relayed out of id order."""
        if self._clock() >= self._expiry_began_at + _RETENTION_RESCAN_EVERY_SECONDS:
            self._expiry_scan_cursor = ID_BELOW_ALL_ROWS
            self._expiry_began_at = self._clock()

    def _requeue_relayed_rows(self, since: datetime | None) -> bool:
        after: int | None = ID_BELOW_ALL_ROWS
        total = 0
        while after is not None:
            with self._source.borrow_outbox() as outbox:
                after, count = outbox.requeue_relayed_since(since, after=after)
            total += count
        self._cursor.restart_from_beginning()
        return total > 0

    def _reset_outbox_read_position(self) -> None:
        """Reset the cursor: a new connection may reach a restored database with lower ids."""
        self._cursor = OutboxCursor()


def _without_unchecked_rows(read: OutboxReadResult, outcome: BatchWriteResult) -> OutboxReadResult:
    """Return a read that ends where its batch was cut, so that no cursor passes the other rows."""
    if outcome.cut_at is None:
        return read
    return replace(read, rows=read.rows[: outcome.cut_at], is_full=True)

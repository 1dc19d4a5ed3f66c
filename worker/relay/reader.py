"""Relays a source's waiting rows, a batch at a time, and measures its backlog."""

import math
from datetime import datetime
from typing import Final, NamedTuple

from fencepost.encryption.keyring import Keyring
from fencepost.relay.cursor import ID_BELOW_ALL_ROWS, Checkpoint
from fencepost.relay.times import LocalAndSourceTime
from fencepost.relay.turns import Track, Turns
from fencepost.store.relay import finished
from fencepost.store.relay.outbox import OutboxReadParams, OutboxReadResult
from fencepost.store.relay.sources import SourceLease
from fencepost.store.sending.fanout import has_ordered_global_subscription
from fencepost.worker.relay.intake import (
    MAX_BATCH_CHECK_SECONDS,
    BatchWriteResult,
    SharedRelayResources,
    SourceEventWriter,
)
from fencepost.worker.relay.source import SourceConnection

MAX_SOURCE_ROW_READ_BYTES: Final = 8 * 1024**2
"""A row is left in its source if it exceeds both this size and the payload limit."""
_ROW_OVERHEAD_BYTES: Final = 64 * 1024
_MEASURE_BACKLOG_EVERY_SECONDS: Final = 1.0
_MAX_COUNTING_TIME_FRACTION: Final = 0.02  # for counts by tenant that change nothing


class Backlog(NamedTuple):
    """How many rows wait, and the oldest one's age in seconds."""

    rows: int
    lag: float
    measured_at: float


class SourceReader:
    """Reads one source under one lease. Any thread may read its attributes.

    Attributes:
        caught_up: the time of the last read that left no row behind.
        checkpoint: the position at that read, if the source keeps rows.
    """

    def __init__(
        self, context: SharedRelayResources, lease: SourceLease, endpoint_keyring: Keyring
    ) -> None:
        self.source = SourceConnection(
            context, lease, endpoint_keyring, on_connect=self._forget_position
        )
        self.event_writer = SourceEventWriter(context, lease, unmark=self._requeue_relayed_rows)
        self.backlog: Backlog | None = None
        self.checkpoint = Checkpoint(*lease.checkpoint) if lease.checkpoint else None
        self.caught_up: LocalAndSourceTime | None = None
        if lease.caught_up_ago is not None and lease.caught_up_by_source is not None:
            self.caught_up = LocalAndSourceTime(
                context.clock() - lease.caught_up_ago, lease.caught_up_by_source
            )
        self.last_row_at = -math.inf
        self._context = context
        self._clock = context.clock
        self._keeps_rows = lease.keep_seconds > 0
        self._turns = Turns()
        self._file: int | None = None
        self._count_tenants_at = -math.inf

    def relay_next_batch(self) -> bool:
        """Relay one batch, and return whether more rows may wait."""
        self._sweep_if_due()
        with self.source.borrow_outbox() as outbox:
            track = self._turns.next_track
            read = outbox.read_waiting_rows(
                track.cursor,
                self.read_params(),
                tenants=track.tenants or self._turns.tenants_on_sides,
                are_included=bool(track.tenants),
                keeps_rows=self._keeps_rows,
            )
        last_file = self._file
        self._file = read.file
        if last_file not in {None, read.file}:  # after a TRUNCATE, ids may have started again
            self._forget_position()
            return True
        outcome = BatchWriteResult()
        if read.rows:
            outcome = self.event_writer.write_rows_as_events(read.rows)
            read = read.cut(outcome.cut_at)
            self.remove_relayed_rows(outcome, is_kept=self._keeps_rows)
            self.last_row_at = self._clock()
        self._advance(track, read)
        if read.is_full:
            self._let_tenants_take_turns(track, read.rows[-1].id, outcome.slowest_tenant)
        has_more = bool(track.tenants or self._turns.sides) or read.stopped_at is not None
        if has_more:
            self._measure_backlog()
        else:
            self.caught_up = LocalAndSourceTime(read.began, read.ended.theirs)
            self.checkpoint = track.cursor.checkpoint if self._keeps_rows else None
            self.backlog = Backlog(0, 0.0, read.began)
        return has_more

    def read_params(self) -> OutboxReadParams:
        """Return the parameters of any read of the outbox table."""
        limit = self.event_writer.max_payload_bytes + _ROW_OVERHEAD_BYTES
        return OutboxReadParams(max(limit, MAX_SOURCE_ROW_READ_BYTES), self.caught_up)

    def remove_relayed_rows(self, outcome: BatchWriteResult, *, is_kept: bool) -> None:
        """Delete the finished rows, or mark them as relayed if the source keeps rows.

        A row that was too large to copy is always marked and never deleted here.
        """
        for at, rows in outcome.done.items():
            copied = [row for row in rows if not row.is_left]
            others = [row for row in copied if row.id not in outcome.to_erase]
            if len(copied) < len(rows):
                with self.source.borrow_outbox() as outbox:
                    finished.mark_relayed(outbox, [row for row in rows if row.is_left], None)
            if erased := [row for row in copied if row.id in outcome.to_erase]:
                with self.source.borrow_outbox() as outbox:
                    finished.erase_rows(outbox, erased)
            with self.source.borrow_outbox() as outbox:
                if is_kept:
                    finished.mark_relayed(outbox, others, at)
                else:
                    finished.delete_rows(outbox, others)

    def _sweep_if_due(self) -> None:
        with self.source.borrow_outbox() as outbox:
            now = self._clock()
            cursor = self._turns.next_track.cursor
            if not cursor.is_sweep_due(now):
                return
            version = outbox.read_version() if self._keeps_rows or self._turns.sides else None
        is_new = self._keeps_rows and cursor.checkpoint is None
        if is_new and version and self.checkpoint and self.checkpoint.run == version.run:
            cursor.start_at(self.checkpoint, now)
        cursor.sweep_if_changed(version, now)

    def _advance(self, track: Track, read: OutboxReadResult) -> None:
        track.cursor.advance(
            [row.id for row in read.rows],
            read.open_transactions,
            stopped_at=read.stopped_at,
            newest_id=read.newest_id,
            began=read.began,
            ended=read.ended.ours,
        )
        track.behind_at = read.stopped_at
        self._turns.end_turn(track, began=read.began, now=self._clock())

    def _let_tenants_take_turns(self, track: Track, after: int, slowest: str | None) -> None:
        with self._context.db.borrow() as conn:
            keeps_one_order = has_ordered_global_subscription(conn)
        now = self._clock()
        if keeps_one_order:
            if self._turns.sides:
                self._turns.restart_from_beginning()
        elif slowest is not None:
            self._turns.set_slow_tenant_aside(track, slowest, until=now + MAX_BATCH_CHECK_SECONDS)
        elif track is self._turns.main and now >= self._count_tenants_at:
            with self.source.borrow_outbox() as outbox:
                counts = outbox.count_by_tenant(after, without=self._turns.tenants_on_sides)
            if not self._turns.set_busy_tenants_aside(counts):
                self._count_tenants_at = now + (self._clock() - now) / _MAX_COUNTING_TIME_FRACTION

    def _measure_backlog(self) -> None:
        if (
            self.backlog
            and self._clock() < self.backlog.measured_at + _MEASURE_BACKLOG_EVERY_SECONDS
        ):
            return
        tracks = (self._turns.main, *self._turns.sides)
        known = (track.behind_at for track in tracks if track.behind_at is not None)
        first = min(known, default=self._turns.main.cursor.next_read_lower_bound)
        with self.source.borrow_outbox() as outbox:
            count, lag = outbox.measure_backlog(first, self.caught_up)
        self.backlog = Backlog(count, lag, self._clock())

    def _requeue_relayed_rows(self, since: datetime) -> bool:
        """Requeue the rows relayed after ``since`` whose event or refusal is missing."""
        after: int | None = ID_BELOW_ALL_ROWS
        total = 0
        oversized_from = max(_ROW_OVERHEAD_BYTES, MAX_SOURCE_ROW_READ_BYTES)
        self.checkpoint = None
        for track in (self._turns.main, *self._turns.sides):
            track.cursor.restart_from_beginning()
        while after is not None:
            with self.source.borrow_outbox() as outbox:
                read = finished.read_rows_relayed_since(
                    outbox, self.read_params(), after=after, since=since
                )
            identities = self.event_writer.identify(read.rows)
            # A row whose id has other content may have been changed. Its expiry refuses it.
            lost = [
                row
                for row, identity in zip(read.rows, identities, strict=True)
                if not identity.is_stored and (identity.id == row.event_id or row.is_left)
            ]
            with self.source.borrow_outbox() as outbox:
                total += finished.requeue_rows(outbox, lost, oversized_from=oversized_from)
            after = read.stopped_at
        if total:
            self.caught_up = None  # or those rows would count as published after it
        return total > 0

    def _forget_position(self) -> None:
        """Reset the cursor: a new connection may reach a restored database with lower ids."""
        self._turns = Turns()

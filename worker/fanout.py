"""The fan-out step, which turns committed events into deliveries, and its wake-up by NOTIFY."""

from __future__ import annotations

import logging
import math
import select
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, Final

import psycopg
from psycopg import Connection

from fencepost.encryption.keyring import Keyring
from fencepost.errors import KeyUnavailableError, UndecryptableError
from fencepost.events import fingerprint
from fencepost.expressions.lanes import Lanes
from fencepost.expressions.sandbox import Job, Rejected, Subject
from fencepost.expressions.source import read_source, reads_refs
from fencepost.store.connections import is_through_pooler
from fencepost.store.history.events import HashKey, RefsIndex, get_hash_key
from fencepost.store.sending import fanout, refused_rows
from fencepost.store.sending.fanout import FannedOut, Filtered, Leasing, Look, OutboxRow, Sealed
from fencepost.worker import hooks
from fencepost.worker.loop import NEEDS_RECONNECT, StepConnection

log = logging.getLogger(__name__)

MAX_BATCH_SIZE = 400
MAX_DELIVERIES = 20_000
YIELD_SECONDS = 0.02
"""Polling interval while busy, so that events are fanned out in batches."""

BUSY_RATE, BURST = 250, 30
"""Above BUSY_RATE events a second, after a burst of BURST more, polling replaces notifications."""

STANDBY_SECONDS = 2.0
"""How long a worker ignores notifications after another worker won the fan-out."""

KEYLESS_SECONDS = 0.5
"""Polling interval while waiting for AWS KMS. Workers that have the key fan out in the meantime."""

IDLE_SECONDS, SLEEPING_SECONDS = 0.12, 1.0
"""Polling intervals while idle: when notifications do not work, and as a fallback when they do."""

QUIET_SECONDS: Final = 2.0
"""The fallback polling interval while the worker is quiet (see ``idle.Quiet``)."""

MARK_SECONDS: Final = 30
"""Lifetime of the sleep mark (see ``IdleWait``), so that producers stop notifying a dead worker."""

MIN_SECONDS: Final = 0.001
_STOP_SECONDS: Final = 0.2  # how soon a listener notices that the worker stops
PROOF_SECONDS = 30.0
"""How often the listener sends itself a test notification."""


_BatchWriter = Callable[[Leasing], FannedOut]


def _write_without_leasing(_: Connection[Any], write: _BatchWriter) -> FannedOut:
    return write(Leasing(fanout.NO_LEASING.room))


class FanOut:
    """Encrypts plaintext payloads and creates a delivery for each matching subscription.

    It reads a batch, encrypts it without holding a lock, and writes it in one statement. If a row
    is locked or the write fails, the batch is repeated in a transaction, split into parts.

    Args:
        direct: runs the write so that it also leases deliveries for the free slots, and sends them.
        on_new: called when deliveries wait for a claim.
        on_unchecked: called after events were queued for their schema checks.
    """

    def __init__(
        self,
        db: StepConnection,
        *,
        keyring: Keyring,
        worker_id: str,
        on_new: Callable[[], None],
        idle_wait: IdleWait,
        direct: Callable[[Connection[Any], _BatchWriter], FannedOut] = _write_without_leasing,
        lanes: Lanes | None = None,
        on_unchecked: Callable[[], None] = lambda: None,
    ) -> None:
        self._db = db
        self._keyring = keyring
        self._worker_id = worker_id
        self._on_new = on_new
        self._idle_wait = idle_wait
        self._direct = direct
        self._lanes = lanes or Lanes()
        self._on_unchecked = on_unchecked
        self._seen: Look | None = None
        self._hash_key: HashKey | None = None
        self._is_heavy = False  # the last batch had too many deliveries to lease any
        self._opened = 0
        self._last_tenant = ""

    def __call__(self) -> float:
        """Fan out one batch and return the seconds until the next."""
        with self._db.use() as conn:
            if self._db.opened != self._opened:
                self._idle_wait.reset()  # a server crash loses the sleep mark
                self._opened = self._db.opened
                self._seen = None
            # After a notification, skip the poll and reuse its last result. A stale result can only
            # delay the next sleep.
            seen = self._seen if self._idle_wait.take_ring() else None
            if seen is None:
                seen = self._seen = fanout.look(conn)
                if not seen.is_waiting:
                    return self._idle_wait.rest(conn, seen)
            if not self._keyring.can_seal:
                return KEYLESS_SECONDS
            try:
                if (wait := self._fan_out_whole(conn, seen)) is not None:
                    return wait
            except psycopg.Error as error:
                # Wake the claim step, which resumes any deliveries that were already leased.
                self._on_new()
                if refused_rows.is_about_no_row(conn, error) or isinstance(error, NEEDS_RECONNECT):
                    raise
                log.warning("outbox.batch_failed error=%r", refused_rows.reason_of(error))
            return self._fan_out_in_parts(conn)

    def _fan_out_whole(self, conn: Connection[Any], seen: Look) -> float | None:
        """Fan out a batch in one write, and return the wait. Return None if it must be split."""
        rows, is_all = self._read(conn, lock=False)
        if any(row.was_refused for row in rows):
            return None
        if not rows:
            return self._after_batch(conn, seen, rows, is_all=is_all)
        write = self._prepare(conn, rows)
        made = write(fanout.NO_LEASING) if self._is_heavy else self._direct(conn, write)
        match made.outcome:
            case "taken":
                return self._idle_wait.stand_by()
            case "locked":
                return None
            case "too_many":
                self._is_heavy = True
                return self._fan_out_whole(conn, seen)
            case "done":
                self._is_heavy &= made.deliveries > fanout.TENANT_SHARE or not is_all
        if made.deliveries > len(made.claimed):
            self._on_new()
        seen = self._seen = replace(seen, last_silent=made.last_silent)
        return self._after_batch(conn, seen, rows, is_all=is_all)

    def _fan_out_in_parts(self, conn: Connection[Any]) -> float:
        """Fan out a batch in a transaction, skipping locked events and those that fail."""

        def write(part: Sequence[OutboxRow]) -> list[FannedOut]:
            # Reread the hash key: the cached one may have caused the failure, or been rolled back
            # with a failed part.
            self._hash_key = None
            retried = [row.event_id for row in part if row.was_refused]
            refused_rows.clear_refused(conn, "fan-out", retried)
            return [self._prepare(conn, part)(fanout.NO_LEASING)]

        # Poll again, in case a producer has skipped its NOTIFY since the last poll.
        seen = self._seen = fanout.look(conn)
        with conn.transaction():
            if not fanout.take_fan_out(conn):
                return self._idle_wait.stand_by()
            rows, is_all = self._read(conn, lock=True)
            refused_rows.limit_lock_waits(conn)
            parts, errors = refused_rows.write_batch(conn, rows, write)
            refused_rows.note_refused(
                conn, "fan-out", {row.event_id: error for row, error in errors}
            )
        if any(part.deliveries for part in parts):
            self._on_new()
        return self._after_batch(conn, seen, rows, is_all=is_all)

    def _after_batch(
        self, conn: Connection[Any], seen: Look, rows: Sequence[OutboxRow], *, is_all: bool
    ) -> float:
        if any(row.is_checked for row in rows):
            self._on_unchecked()
        newest = rows[-1].id if rows else None
        wait = self._idle_wait.after_batch(conn, seen, events=len(rows), newest=newest)
        return wait if is_all else 0

    def _read(self, conn: Connection[Any], *, lock: bool) -> tuple[Sequence[OutboxRow], bool]:
        """Return the next batch of outbox rows, and whether it empties the outbox."""
        found = fanout.read_outbox(conn, MAX_BATCH_SIZE, max_bytes=fanout.ROW_BYTES, lock=lock)
        if len(found) == MAX_BATCH_SIZE:
            found, self._last_tenant = fanout.add_turns(
                conn, found, after=self._last_tenant, max_bytes=fanout.ROW_BYTES, lock=lock
            )
        rows: Sequence[OutboxRow] = found
        if lock or self._is_heavy or any(row.needs_large_read for row in found):
            rows = fanout.with_payloads(conn, fanout.within(conn, found, maximum=MAX_DELIVERIES))
        return rows, len(rows) == len(found) < MAX_BATCH_SIZE

    def _prepare(self, conn: Connection[Any], rows: Sequence[OutboxRow]) -> _BatchWriter:
        """Encrypt payloads, hash references and apply filters. Return a function for the write."""
        sealed = [self._seal(row) for row in rows]
        refs = self._index_refs(conn, rows)
        open_rows = [row for row in rows if row.may_be_filtered and not row.is_for_one]
        filtered = self._filter(conn, open_rows) if open_rows else []

        def write(leasing: Leasing) -> FannedOut:
            made = fanout.fan_out(
                conn,
                sealed,
                worker_id=self._worker_id,
                refs=refs,
                filtered=filtered,
                leasing=leasing,
            )
            if rows and made.outcome == "done":
                log.debug("outbox.fanned_out events=%d deliveries=%d", len(rows), made.deliveries)
                hooks.reach("fanned_out", rows)
            return made

        return write

    def _index_refs(self, conn: Connection[Any], rows: Sequence[OutboxRow]) -> RefsIndex | None:
        if not (stored := [refs for row in rows if (refs := row.refs)]):
            return None
        self._hash_key = self._hash_key or get_hash_key(conn, self._keyring)
        return RefsIndex.of(stored, self._keyring, self._hash_key)

    def _filter(self, conn: Connection[Any], rows: Sequence[OutboxRow]) -> list[Filtered]:
        """Return the event and subscription pairs that a quickly evaluated filter rejects.

        Every other pair gets a delivery, whose filter is evaluated before the first attempt.
        """
        jobs = []
        subscriptions = []
        for row, filters in fanout.list_filters(conn, rows):
            texts = [one.text for one in filters]
            is_read = any(read_source(text).reads_payload for text in texts)
            try:
                payload = self._open(row) if is_read else b""
                refs = row.refs.open(self._keyring) if row.refs and reads_refs(*texts) else {}
            except (KeyUnavailableError, UndecryptableError):
                continue
            subject = Subject(
                row.event_id, row.event_type, row.tenant, row.created_at, payload, refs
            )
            for id_, tenant, text in filters:
                jobs.append(Job("filter", text, subject, tenant))
                subscriptions.append(id_)
        results = self._lanes.try_quickly(jobs)
        return [
            Filtered(job.subject.id, id_, result.condition)
            for job, id_, result in zip(jobs, subscriptions, results, strict=True)
            if isinstance(result, Rejected)
        ]

    def _open(self, row: OutboxRow) -> bytes:
        if row.payload is not None:
            return row.payload
        return self._keyring.open_payload(
            row.stored or b"",
            event_id=row.event_id,
            content_type=row.content_type,
            event_type=row.event_type,
        )

    def _seal(self, row: OutboxRow) -> tuple[OutboxRow, Sealed | None]:
        if row.payload is None:
            return row, None
        key_id, sealed = self._keyring.seal_payload(
            row.payload,
            event_id=row.event_id,
            content_type=row.content_type,
            event_type=row.event_type,
        )
        mac = None
        if row.is_keyed:
            mac = fingerprint(
                self._keyring,
                event_type=row.event_type,
                content_type=row.content_type,
                payload=row.payload,
            )
        return row, Sealed(key_id, sealed, mac)


class IdleWait:
    """Sleeps until a producer notifies, without missing an event.

    Producers notify only while a worker has set the sleep mark. They check the mark on insert but
    may commit much later, so setting it and polling once more would miss events. Instead:

    1. Set the mark, then take a transaction id.
    2. Poll, doubling the interval, until no transaction with a lower id is running. Then sleep.

    An insert that missed the mark already had its transaction id, because the trigger runs after
    the insert. That id is lower than ours, so step 2 sees its result. Every other insert notifies
    on commit, and the listener was started before the mark was set. The mark is a sequence, so even
    an old REPEATABLE READ snapshot sees it immediately.

    A commit with a NOTIFY holds a server-wide lock until it is flushed. So a producer that commits
    while another is notifying skips its own NOTIFY, and records that in a second sequence. The
    worker that wakes sees that sequence change, and repeats both steps.

    The mark stays while events are few. Above ``BUSY_RATE`` the worker that fans out clears it and
    polls, and repeats both steps before it sleeps again. A worker that loses the fan-out lock stops
    listening for a while, so that an event wakes only one. If that one dies, or notifications
    silently fail, others find the event in ``SLEEPING_SECONDS``.
    """

    def __init__(
        self,
        *,
        is_listening: Callable[[], bool],
        clock: Callable[[], float],
        is_quiet: Callable[[], bool] = lambda: False,
        on_work: Callable[[], None] = lambda: None,
    ) -> None:
        self._is_quiet = is_quiet
        self._on_work = on_work
        self._last_silent: int | None = None
        self._is_listening = is_listening
        self._clock = clock
        self._fell_asleep: int | None = None
        self._marked_at = 0.0
        self._pause = MIN_SECONDS
        self._was_rung = False
        self._newest: int | None = None
        self._standby_until = -math.inf
        # A leaky bucket: the time at which the events so far would have drained at BUSY_RATE.
        self._empty_at = self._counted_at = clock()

    @property
    def wants_rings(self) -> bool:
        """Whether a notification should end the wait."""
        return self._clock() >= self._standby_until and not self._is_busy

    @property
    def _is_busy(self) -> bool:
        return self._empty_at - self._clock() > BURST / BUSY_RATE

    def ring(self) -> None:
        """Record a notification."""
        self._was_rung = True
        self._on_work()

    def take_ring(self) -> bool:
        """Return whether there was a notification since the last call."""
        was_rung = self._was_rung
        self._was_rung = False
        return was_rung

    def stand_by(self) -> float:
        """Leave notifications to the holder of the fan-out lock, and return the wait."""
        self._on_work()
        self._standby_until = self._clock() + STANDBY_SECONDS
        return IDLE_SECONDS

    def after_batch(
        self, conn: Connection[Any], seen: Look, *, events: int, newest: int | None
    ) -> float:
        """Return the wait after fanning out all that was waiting, up to outbox id ``newest``."""
        self._on_work()
        self._standby_until = -math.inf
        if newest is None:  # the events are locked, or an earlier batch took them
            return YIELD_SECONDS
        # Outbox ids also count the events that other workers took.
        published = max(events, newest - (self._newest or newest))
        self._newest = newest
        now = self._clock()
        empty_at = max(self._empty_at, self._counted_at) + published / BUSY_RATE
        self._empty_at = min(empty_at, now + 2 * BURST / BUSY_RATE)
        self._counted_at = now
        if self._is_busy:
            self.wake(conn, seen)
            # Wait longer if other workers took some of the events, so that adding workers does not
            # shrink the batches.
            return min(IDLE_SECONDS, YIELD_SECONDS * published / events)
        return self.rest(conn, seen) if self._is_listening() else YIELD_SECONDS

    def rest(self, conn: Connection[Any], seen: Look) -> float:
        """Return the wait after a poll that found nothing. ``conn`` must be in autocommit."""
        if self._is_busy:
            return YIELD_SECONDS
        if not self._is_listening():
            self.reset()
            return IDLE_SECONDS
        now = self._clock()
        if not seen.is_marked and now - self._marked_at >= SLEEPING_SECONDS:
            self._on_work()  # a busy worker has cleared the mark
            self.reset()
        if self._fell_asleep is None or seen.last_silent != self._last_silent:
            self._last_silent = seen.last_silent
            self._fell_asleep = fanout.fall_asleep(conn, seconds=MARK_SECONDS)
            self._marked_at = now
            self._pause = MIN_SECONDS
            return 0
        if now - self._marked_at >= MARK_SECONDS / 2:
            fanout.stay_asleep(conn, seconds=MARK_SECONDS)
            self._marked_at = now
        if seen.oldest_running > self._fell_asleep:
            return QUIET_SECONDS if self._is_quiet() else SLEEPING_SECONDS
        self._pause = min(SLEEPING_SECONDS, 2 * self._pause)
        return self._pause

    def wake(self, conn: Connection[Any], seen: Look) -> None:
        """Clear the sleep mark, so that producers stop notifying."""
        self.reset()
        if seen.is_marked:
            fanout.wake_up(conn)

    def reset(self) -> None:
        """Make the next wait set the sleep mark again (step 1 in the class docstring)."""
        self._fell_asleep = None


class NotifyListener:
    """Waits for producers' notifications on the fan-out's own connection, and calls ``on_notify``.

    It tests itself periodically through the ``notifier`` connection, and polling slows down only
    while the tests arrive. It does not listen behind a pooler, where another client would receive
    the notifications.
    """

    def __init__(
        self,
        db: StepConnection,
        notifier: StepConnection,
        *,
        on_notify: Callable[[], None],
        clock: Callable[[], float],
        is_stopping: Callable[[], bool] = lambda: False,
    ) -> None:
        self._is_stopping = is_stopping
        self._db = db
        self._notifier = notifier
        self._on_notify = on_notify
        self._clock = clock
        self._begun = 0
        self._may_listen = self._listens = self._has_news = False
        self._tested_at = self._heard_at = -math.inf

    @property
    def works(self) -> bool:
        """Whether a test notification arrived recently."""
        return self._clock() - self._heard_at < 2 * PROOF_SECONDS

    def wait(self, seconds: float, *, is_wanted: bool = True) -> float:
        """Wait up to ``seconds`` for a notification and return 0.

        If this connection is not listening, return ``seconds`` at once, for the caller to wait.
        """
        try:
            with self._db.use() as conn:
                if self._db.opened != self._begun:
                    self._begin(conn)
                if self._listens != (is_wanted and self._may_listen):
                    (fanout.unlisten if self._listens else fanout.listen)(conn)
                    # Events committed before LISTEN need a poll.
                    self._has_news = self._listens = not self._listens
                if not self._listens:
                    return seconds
                self._self_test()
                self._receive(conn, seconds)
        except Exception:
            self._heard_at = -math.inf
            raise
        self._has_news = False
        return 0

    def _begin(self, conn: Connection[Any]) -> None:
        self._tested_at = self._heard_at = -math.inf
        self._may_listen = not is_through_pooler(conn)
        self._listens = False
        if self._begun:
            # The outage that broke this connection may have broken the notifier's too.
            self._notifier.close()
        self._begun = self._db.opened
        if not self._may_listen:
            log.info("doorbell.unheard reason=pooler")
        # This handler gets the notifications that arrive together with a statement's result.
        conn.add_notify_handler(lambda notice: self._on_notification(is_test=bool(notice.payload)))

    def _receive(self, conn: Connection[Any], seconds: float) -> None:
        # Libpq may have buffered notifications, which polling the socket would miss.
        self._read(conn)
        poll = select.poll()
        poll.register(conn.fileno(), select.POLLIN)
        while seconds >= 0 and not self._has_news and not self._is_stopping():
            if poll.poll(1000 * min(seconds, _STOP_SECONDS)):
                conn.pgconn.consume_input()
                self._read(conn)
                return
            seconds -= _STOP_SECONDS

    def _read(self, conn: Connection[Any]) -> None:
        while notice := conn.pgconn.notifies():
            self._on_notification(is_test=bool(notice.extra))

    def _on_notification(self, *, is_test: bool) -> None:
        if is_test:
            self._heard_at = self._clock()
        else:
            self._has_news = True
            self._on_notify()

    def _self_test(self) -> None:
        now = self._clock()
        if now - self._tested_at >= PROOF_SECONDS:
            # Set before the test, so that a failing test is not repeated at once and does not keep
            # the fan-out in backoff.
            self._tested_at = now
            with self._notifier.use() as other:
                fanout.ring(other)

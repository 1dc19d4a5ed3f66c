"""The fan-out step, which turns committed events into deliveries, and its wake-up by NOTIFY."""

import logging
import math
import select
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final

import psycopg
from psycopg import Connection

from fencepost.encryption.keyring import Keyring
from fencepost.errors import KeyUnavailableError, UndecryptableError
from fencepost.expressions.lanes import EvaluationScheduler
from fencepost.expressions.sandbox import EvaluationJob, FilterNotMatched, InputEvent
from fencepost.expressions.source import any_expression_reads_refs, find_fields_read
from fencepost.store.pooling import is_transaction_pooled
from fencepost.store.sending import fanout, refused_rows
from fencepost.store.sending.fanout import (
    ALL_BUCKETS,
    FanOutLeaseLimits,
    FanOutResult,
    FilteredOutEvent,
    OutboxPollResult,
    OutboxRow,
    Share,
)
from fencepost.worker import hooks
from fencepost.worker.loop import ERRORS_NEEDING_RECONNECT, ReconnectingDbConnection
from fencepost.worker.sending.seal import BatchSealer

log = logging.getLogger(__name__)

MAX_EVENTS_PER_BATCH = 400
MAX_DELIVERIES_PER_BATCH = 20_000
BUSY_POLL_SECONDS = 0.02
"""Polling interval while busy, so that events are fanned out in batches."""

_MAX_QUIET_EVENTS: Final = 4
_QUIET_AFTER_BATCHES: Final = 2
"""After a burst had this many batches to itself, a few events of others go ahead of the next."""

LOADED_EVENTS_PER_SECOND = 500
LOADED_BATCH_SIZE = 80
MAX_LOADED_POLL_SECONDS = 0.06
"""From this rate on, a poll waits for a batch whose rows cost more than starting its statements."""

SHARED_POLL_SECONDS: Final = 0.04
"""The longest wait of a worker with a share of the buckets, which no other worker reads."""

POLL_ABOVE_EVENTS_PER_SECOND = 250
"""Above this event rate, the fan-out polls the outbox instead of waiting for notifications."""

MAX_BURST_EVENTS_BEFORE_POLLING = 30
"""How many events may arrive beyond ``POLL_ABOVE_EVENTS_PER_SECOND`` before the fan-out polls."""

CONTENDED_NOTIFY_PAUSE_SECONDS = 2.0
"""How long a worker ignores notifications after another worker took its batch first."""

REST_SECONDS_PER_REQUEST = 0.00025
"""About a request's CPU time. A busy worker's fan-out rests for this long for each that has ended.

Running further ahead would take CPU from sending, and each delivery would need a claim too.
Requests that only wait cause no rest.
"""

MISSING_KEY_POLL_SECONDS = 0.5
"""Polling interval while waiting for AWS KMS. Workers that have the key fan out in the meantime."""

POLL_WITHOUT_LISTEN_SECONDS = 0.12
"""How often an empty outbox is polled while notifications do not work."""

POLL_WHILE_LISTENING_SECONDS = 1.0
"""How often an empty outbox is polled while notifications work, in case a notification is lost."""

LONG_IDLE_POLL_SECONDS: Final = 2.0
"""How often the outbox is polled once the whole worker has had no work for a while."""

NOTIFY_REQUEST_TTL_SECONDS: Final = 30
"""How long a request for NOTIFY lasts unless renewed, so producers stop notifying a dead worker."""

MIN_POLL_SECONDS: Final = 0.001
# While it waits for a NOTIFY, the listener checks this often whether the worker is stopping.
_SHUTDOWN_CHECK_SECONDS: Final = 0.2
NOTIFY_TEST_INTERVAL_SECONDS = 30.0
"""How often the listener sends itself a test notification."""


_WriteBatchFunction = Callable[[FanOutLeaseLimits], FanOutResult]


def _write_without_leasing(_: Connection[Any], write: _WriteBatchFunction) -> FanOutResult:
    return write(FanOutLeaseLimits(fanout.FAN_OUT_WITHOUT_LEASING.room))


def _is_mostly_one_tenants(rows: Sequence[OutboxRow]) -> bool:
    counts = Counter(row.tenant for row in rows)
    return max(counts.values(), default=0) > 0.75 * len(rows)


def _load_rows_within_limits(
    conn: Connection[Any], rows: Sequence[OutboxRow]
) -> Sequence[OutboxRow]:
    fitting = fanout.rows_within_delivery_limit(conn, rows, max_deliveries=MAX_DELIVERIES_PER_BATCH)
    return fanout.load_large_payloads(conn, fitting)


def _next_busy_poll_seconds(last_wait: float, events: int, seconds: float) -> float:
    """Return the next wait, given that the last wait and batch together took ``seconds``."""
    if events < LOADED_EVENTS_PER_SECOND * seconds:
        return BUSY_POLL_SECONDS
    missing_seconds = (LOADED_BATCH_SIZE - events) * seconds / events
    return min(MAX_LOADED_POLL_SECONDS, max(BUSY_POLL_SECONDS, last_wait + missing_seconds / 2))


class FanOutStep:
    """Encrypts plaintext payloads and creates a delivery for each matching subscription.

    It reads a batch, encrypts it without holding a lock, and writes it in one statement. If a row
    is locked or the write fails, the batch is repeated in parts. No lock outlasts a statement, so a
    frozen worker holds none. Under a backlog, it encrypts the next batch while the database writes
    this one.

    Args:
        direct: runs the write so that it also leases deliveries for the free slots, and sends them.
        on_new: called when deliveries wait for a claim.
        on_unchecked: called after events were queued for their schema checks.
        turn: returns how many events a batch takes from the backlog of one tenant.
        busy_count: returns how many requests have ended since its last call, if the worker is busy.
        choose_share: returns the buckets to read, given whether the fan-out is behind.
    """

    def __init__(
        self,
        db: ReconnectingDbConnection,
        *,
        keyring: Keyring,
        worker_id: str,
        on_new: Callable[[], None],
        idle_wait: OutboxPollScheduler,
        direct: Callable[
            [Connection[Any], _WriteBatchFunction], FanOutResult
        ] = _write_without_leasing,
        lanes: EvaluationScheduler | None = None,
        on_unchecked: Callable[[], None] = lambda: None,
        turn: Callable[[], int] = lambda: MAX_EVENTS_PER_BATCH,
        busy_count: Callable[[], int] = lambda: 0,
        choose_share: Callable[[Connection[Any], bool], Share] = lambda *_: ALL_BUCKETS,
    ) -> None:
        self._db = db
        self._keyring = keyring
        self._worker_id = worker_id
        self._on_new = on_new
        self._idle_wait = idle_wait
        self._write_and_lease = direct
        self._lanes = lanes or EvaluationScheduler()
        self._on_unchecked = on_unchecked
        self._turn = turn
        self._busy_count = busy_count
        self._choose_share = choose_share
        self._share = ALL_BUCKETS
        self._batches_alone = 0  # of a burst, since the last event of another tenant
        self._last_poll: OutboxPollResult | None = None
        self._sealer = BatchSealer(keyring)
        # Set if the last write left a backlog. Its oldest rows, if they were read ahead.
        self._backlog: Sequence[OutboxRow] | None = None
        # True if the last batch made too many deliveries for the fan-out to lease any itself.
        self._has_many_deliveries = False
        self._connection_count = 0
        self._last_tenant = ""

    def __call__(self) -> float:
        """Fan out one batch and return the seconds until the next."""
        backlog = self._backlog
        self._backlog = None
        with self._db.borrow() as conn:
            if self._db.opened != self._connection_count:
                # After a reconnect, ask producers for NOTIFY again: a database crash loses the
                # record that they were asked.
                self._idle_wait.mark_notify_request_stale()
                self._connection_count = self._db.opened
                self._last_poll = backlog = None
            # After a notification, reuse the last poll of the outbox instead of polling again. At
            # worst, the stale result makes the worker poll for longer before it relies on NOTIFY.
            poll = self._last_poll if self._idle_wait.consume_notification() else None
            # A backlog needs a poll only to see that producers have stopped notifying.
            if backlog is not None and self._last_poll and not self._last_poll.is_marked:
                poll = self._last_poll
            is_idle = False
            if poll is None or self._share != ALL_BUCKETS:
                poll = self._last_poll = fanout.poll_outbox(conn)
                is_idle = not poll.is_waiting
            is_behind = backlog is not None or poll.span >= MAX_EVENTS_PER_BATCH // 2
            share = self._choose_share(conn, is_behind and self._keyring.can_seal)
            if share != self._share:
                self._share = share
                backlog = None
            if is_idle:
                wait = self._idle_wait.wait_seconds_when_idle(conn, poll)
            elif self._keyring.can_seal:
                wait = self._fan_out_batch(conn, poll, backlog or ())
            else:
                wait = MISSING_KEY_POLL_SECONDS
            return wait if share == ALL_BUCKETS else min(wait, SHARED_POLL_SECONDS)

    def _fan_out_batch(
        self, conn: Connection[Any], poll: OutboxPollResult, oldest: Sequence[OutboxRow] = ()
    ) -> float:
        """Fan out a batch, in one write if possible, and return the wait."""
        rows, ahead, empties_outbox = self._read_outbox_batch(conn, poll, oldest)
        if not rows:
            return self._seconds_until_next_batch(conn, poll, rows, empties_outbox=empties_outbox)
        result = None
        if not any(row.was_refused for row in rows):
            result = self._try_one_write(conn, rows, ahead)
        if result is None or result.outcome == "locked":
            return self._fan_out_in_parts(conn, rows, empties_outbox=empties_outbox)
        if result.outcome == "taken":
            return self._idle_wait.defer_to_lock_holder()
        if result.outcome == "too_many":
            self._has_many_deliveries = True
            return self._fan_out_batch(conn, poll)
        self._has_many_deliveries &= (
            result.deliveries > fanout.MAX_BATCH_DELIVERIES_PER_TENANT or not empties_outbox
        )
        self._backlog = None if empties_outbox else ahead
        poll = self._last_poll = replace(poll, last_silent=result.last_silent)
        wait = self._seconds_until_next_batch(conn, poll, rows, empties_outbox=empties_outbox)
        if ahead and len(result.claimed) < result.deliveries:
            wait = REST_SECONDS_PER_REQUEST * min(len(rows), self._busy_count())
        return wait

    def _try_one_write(
        self, conn: Connection[Any], rows: Sequence[OutboxRow], ahead: Sequence[OutboxRow]
    ) -> FanOutResult | None:
        """Write a batch and start what it leases. Return None if the database refuses it."""
        try:
            write = self._prepare_batch_writer(conn, rows)
            with self._sealer.sealing_ahead(conn, ahead):
                if self._has_many_deliveries:
                    result = write(fanout.FAN_OUT_WITHOUT_LEASING)
                else:
                    result = self._write_and_lease(conn, write)
                if result.deliveries > len(result.claimed):
                    self._on_new()
        except psycopg.Error as error:
            # The fan-out may have leased deliveries before the error. Wake the thread that claims,
            # which goes on to send them.
            self._on_new()
            is_server_error = refused_rows.is_server_or_network_error(conn, error)
            if is_server_error or isinstance(error, ERRORS_NEEDING_RECONNECT):
                raise
            log.warning("outbox.batch_failed error=%r", refused_rows.first_line_of_error(error))
            return None
        return result

    def _fan_out_in_parts(
        self, conn: Connection[Any], tried: Sequence[OutboxRow], *, empties_outbox: bool
    ) -> float:
        """Fan out a batch again, skipping locked events and those that fail."""
        # Poll again, in case a producer has skipped its NOTIFY since the last poll.
        poll = self._last_poll = fanout.poll_outbox(conn)
        unlocked = fanout.replace_locked_rows(conn, tried, share=self._share)
        if unlocked is None:
            return self._idle_wait.defer_to_lock_holder()
        rows = _load_rows_within_limits(conn, unlocked)
        results: list[FanOutResult] = []
        _, errors = refused_rows.write_batch_bisecting(
            conn, rows, partial(self._write_part, conn, results), has_lock_timeout=True
        )
        refused_rows.record_database_refusals(
            conn, "fan-out", {row.event_id: error for row, error in errors}
        )
        if any(result.deliveries for result in results):
            self._on_new()
        is_last = len(rows) == len(unlocked) and (empties_outbox or len(unlocked) < len(tried))
        wait = self._seconds_until_next_batch(conn, poll, rows, empties_outbox=is_last)
        is_whole = all(result.outcome == "done" for result in results)
        return wait if is_whole else self._idle_wait.defer_to_lock_holder()

    def _write_part(
        self, conn: Connection[Any], results: list[FanOutResult], part: Sequence[OutboxRow]
    ) -> tuple[()]:
        """Write a part and add to ``results``, unless it would overtake one that was left out."""
        if any(result.outcome != "done" for result in results):
            return ()
        # Forget the cached key for hashing references: it may be why the batch failed.
        self._sealer.forget()
        results.append(self._prepare_batch_writer(conn, part)(fanout.FAN_OUT_WITHOUT_LEASING))
        if results[-1].outcome == "done":
            retried = [row.event_id for row in part if row.was_refused]
            refused_rows.clear_refusals_of_rows(conn, "fan-out", retried)
        return ()

    def _seconds_until_next_batch(
        self,
        conn: Connection[Any],
        poll: OutboxPollResult,
        rows: Sequence[OutboxRow],
        *,
        empties_outbox: bool,
    ) -> float:
        if any(row.is_checked for row in rows):
            self._on_unchecked()
        newest = rows[-1].id if rows else None
        wait = self._idle_wait.wait_seconds_after_batch(conn, poll, events=len(rows), newest=newest)
        return wait if empties_outbox else 0

    def _read_outbox_batch(
        self, conn: Connection[Any], poll: OutboxPollResult, oldest: Sequence[OutboxRow]
    ) -> tuple[Sequence[OutboxRow], Sequence[OutboxRow], bool]:
        """Return a batch, the oldest rows after it, and whether it empties this worker's share.

        Tenants' turns are never read ahead, so a quiet tenant's event joins the very next write.
        """
        size = MAX_EVENTS_PER_BATCH
        if is_burst := _is_mostly_one_tenants(oldest):
            size = min(size, self._turn())
        share = self._share
        must_count = self._has_many_deliveries
        candidates = oldest or fanout.read_outbox(
            conn, size, share=share, max_bytes=fanout.MAX_PREFETCHED_PAYLOAD_BYTES
        )
        is_backlog = bool(oldest) or len(candidates) == size
        # If other workers' backlogs fill the window, only their turns reach this share's tenants.
        is_hidden = not is_backlog and share != ALL_BUCKETS and poll.span > share.window(size)
        later: Sequence[OutboxRow] = ()
        if is_backlog or is_hidden:
            candidates, later, self._last_tenant = fanout.add_rows_of_next_tenants(
                conn,
                candidates,
                after=self._last_tenant,
                batch=size if is_hidden else len(candidates),
                ahead=0 if must_count or is_hidden else size,
                share=share,
            )
            is_backlog |= bool(self._last_tenant) or len(candidates) >= LOADED_BATCH_SIZE
        if is_burst and not must_count and (quiet := self._find_quiet_rows(candidates, oldest)):
            return fanout.load_large_payloads(conn, quiet), oldest, False
        rows = candidates
        if must_count or any(row.must_load_payload for row in candidates):
            rows = _load_rows_within_limits(conn, candidates)
        if len(later) < size:
            return rows, (), not is_backlog and len(rows) == len(candidates)
        taken = {row.id for row in rows}
        left = [row for row in (*candidates, *later) if row.id not in taken]
        left.sort(key=lambda row: row.id)
        ahead = fanout.load_large_payloads(conn, fanout.rows_within_byte_limit(left[:size]))
        return rows, ahead, False

    def _find_quiet_rows(
        self, rows: Sequence[OutboxRow], burst: Sequence[OutboxRow]
    ) -> Sequence[OutboxRow]:
        """Return other tenants' rows if they are few and rare enough for a write of their own."""
        busy = {row.tenant for row in burst}
        others = [row for row in rows if row.tenant not in busy]
        is_quiet = len(others) <= _MAX_QUIET_EVENTS and self._batches_alone >= _QUIET_AFTER_BATCHES
        self._batches_alone = 0 if others else self._batches_alone + 1
        return fanout.rows_within_byte_limit(others) if others and is_quiet else ()

    def _prepare_batch_writer(
        self, conn: Connection[Any], rows: Sequence[OutboxRow]
    ) -> _WriteBatchFunction:
        """Encrypt payloads, hash references and apply filters. Return a function for the write."""
        sealed, refs = self._sealer.seal(conn, rows)
        filterable_rows = [row for row in rows if row.may_be_filtered and not row.is_for_one]
        filtered = self._find_filtered_out_events(conn, filterable_rows) if filterable_rows else []

        def write_batch(leasing: FanOutLeaseLimits) -> FanOutResult:
            result = fanout.fan_out(
                conn,
                sealed,
                worker_id=self._worker_id,
                refs=refs,
                filtered=filtered,
                leasing=leasing,
            )
            if rows and result.outcome == "done":
                log.debug("outbox.fanned_out events=%d deliveries=%d", len(rows), result.deliveries)
                hooks.run_hook("fanned_out", rows)
            return result

        return write_batch

    def _find_filtered_out_events(
        self, conn: Connection[Any], rows: Sequence[OutboxRow]
    ) -> list[FilteredOutEvent]:
        """Return the event and subscription pairs that a quickly evaluated filter rejects.

        Every other pair gets a delivery, whose filter is evaluated before the first attempt.
        """
        jobs = []
        subscriptions = []
        for row, filters in fanout.list_filters_by_event(conn, rows):
            texts = [filter_.text for filter_ in filters]
            reads_payload = any(find_fields_read(text).reads_payload for text in texts)
            try:
                payload = self._unseal_payload(row) if reads_payload else b""
                refs = (
                    row.refs.decrypt(self._keyring)
                    if row.refs and any_expression_reads_refs(*texts)
                    else {}
                )
            except KeyUnavailableError, UndecryptableError:
                continue
            subject = InputEvent(
                row.event_id, row.event_type, row.tenant, row.created_at, payload, refs
            )
            for id_, tenant, text in filters:
                jobs.append(EvaluationJob("filter", text, subject, tenant))
                subscriptions.append(id_)
        results = self._lanes.evaluate_quick_jobs(jobs)
        return [
            FilteredOutEvent(job.subject.id, id_, result.condition)
            for job, id_, result in zip(jobs, subscriptions, results, strict=True)
            if isinstance(result, FilterNotMatched)
        ]

    def _unseal_payload(self, row: OutboxRow) -> bytes:
        if row.payload is not None:
            return row.payload
        return self._keyring.unseal_payload(
            row.stored or b"",
            event_id=row.event_id,
            content_type=row.content_type,
            event_type=row.event_type,
        )


class OutboxPollScheduler:
    """Sleeps until a producer notifies, without missing an event.

    Producers send NOTIFY only while a worker requests it by setting a flag, the "sleep mark". They
    check the mark on insert but may commit much later, so setting it and polling once more would
    miss events. Instead:

    1. Set the mark, then take a transaction id.
    2. Poll, doubling the interval, until no transaction with a lower id is running. Then sleep.

    An insert that missed the mark already had its transaction id, because the trigger runs after
    the insert. That id is lower than ours, so step 2 sees its result. Every other insert notifies
    on commit, and the listener was started before the mark was set. The mark is a sequence, so even
    an old REPEATABLE READ snapshot sees it immediately.

    A commit with a NOTIFY holds a server-wide lock until it is flushed. So a producer that commits
    while another is notifying skips its own NOTIFY, and records that in a second sequence. The
    worker that wakes sees that sequence change, and repeats both steps.

    The mark stays while events are few. Above ``POLL_ABOVE_EVENTS_PER_SECOND`` the worker that fans
    out clears it and polls, and repeats both steps before it sleeps again. A worker that loses a
    batch to another stops listening for a while, so that an event wakes only one worker. If that
    worker dies, or notifications silently fail, other workers find the event in
    ``POLL_WHILE_LISTENING_SECONDS``.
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
        self._last_skipped_notify: int | None = None
        self._is_listening = is_listening
        self._clock = clock
        self._request_transaction_id: int | None = None
        self._notify_requested_at = 0.0
        self._poll_seconds = MIN_POLL_SECONDS
        self._busy_wait = BUSY_POLL_SECONDS
        self._was_notified = False
        self._newest_outbox_id: int | None = None
        self._ignore_notify_until = -math.inf
        # A leaky bucket measures the event rate. Store the time at which the bucket will be empty,
        # if it drains at POLL_ABOVE_EVENTS_PER_SECOND.
        self._bucket_empty_at = self._counted_at = clock()

    @property
    def wants_notifications(self) -> bool:
        """Whether a notification should end the wait."""
        return self._clock() >= self._ignore_notify_until and not self._is_event_rate_high

    @property
    def _is_event_rate_high(self) -> bool:
        return (
            self._bucket_empty_at - self._clock()
            > MAX_BURST_EVENTS_BEFORE_POLLING / POLL_ABOVE_EVENTS_PER_SECOND
        )

    def record_notification(self) -> None:
        """Record a notification."""
        self._was_notified = True
        self._on_work()

    def consume_notification(self) -> bool:
        """Return whether there was a notification since the last call."""
        was_notified = self._was_notified
        self._was_notified = False
        return was_notified

    def defer_to_lock_holder(self) -> float:
        """Stop listening for a while, as another worker is fanning out. Return the poll delay."""
        self._on_work()
        self._ignore_notify_until = self._clock() + CONTENDED_NOTIFY_PAUSE_SECONDS
        return POLL_WITHOUT_LISTEN_SECONDS

    def wait_seconds_after_batch(
        self, conn: Connection[Any], poll: OutboxPollResult, *, events: int, newest: int | None
    ) -> float:
        """Return the wait after fanning out all that was waiting, up to outbox id ``newest``."""
        self._on_work()
        self._ignore_notify_until = -math.inf
        # The batch was empty: the waiting events are locked, or an earlier batch took them.
        if newest is None:
            return BUSY_POLL_SECONDS
        # Count published events by the growth of the outbox id, to include other workers' batches.
        published = max(events, newest - (self._newest_outbox_id or newest))
        self._newest_outbox_id = newest
        now = self._clock()
        empty_at = (
            max(self._bucket_empty_at, self._counted_at) + published / POLL_ABOVE_EVENTS_PER_SECOND
        )
        self._bucket_empty_at = min(
            empty_at, now + 2 * MAX_BURST_EVENTS_BEFORE_POLLING / POLL_ABOVE_EVENTS_PER_SECOND
        )
        self._busy_wait = _next_busy_poll_seconds(
            self._busy_wait, published, now - self._counted_at
        )
        self._counted_at = now
        if self._is_event_rate_high:
            self.tell_producers_not_to_notify(conn, poll)
            # Wait longer if other workers took some of the events, so that adding workers does not
            # shrink the batches.
            return min(POLL_WITHOUT_LISTEN_SECONDS, self._busy_wait * published / events)
        return (
            self.wait_seconds_when_idle(conn, poll) if self._is_listening() else BUSY_POLL_SECONDS
        )

    def wait_seconds_when_idle(self, conn: Connection[Any], poll: OutboxPollResult) -> float:
        """Return the wait after a poll that found nothing. ``conn`` must be in autocommit."""
        if self._is_event_rate_high:
            return BUSY_POLL_SECONDS
        if not self._is_listening():
            self.mark_notify_request_stale()
            return POLL_WITHOUT_LISTEN_SECONDS
        now = self._clock()
        if not poll.is_marked and now - self._notify_requested_at >= POLL_WHILE_LISTENING_SECONDS:
            # Another worker has told producers to stop sending NOTIFY. It does so when many events
            # arrive, so there is work.
            self._on_work()
            self.mark_notify_request_stale()
        if self._request_transaction_id is None or poll.last_silent != self._last_skipped_notify:
            self._last_skipped_notify = poll.last_silent
            self._request_transaction_id = fanout.ask_producers_to_notify(
                conn, seconds=NOTIFY_REQUEST_TTL_SECONDS
            )
            self._notify_requested_at = now
            self._poll_seconds = MIN_POLL_SECONDS
            return 0
        if now - self._notify_requested_at >= NOTIFY_REQUEST_TTL_SECONDS / 2:
            fanout.ask_producers_to_keep_notifying(conn, seconds=NOTIFY_REQUEST_TTL_SECONDS)
            self._notify_requested_at = now
        if poll.oldest_running > self._request_transaction_id:
            return LONG_IDLE_POLL_SECONDS if self._is_quiet() else POLL_WHILE_LISTENING_SECONDS
        self._poll_seconds = min(POLL_WHILE_LISTENING_SECONDS, 2 * self._poll_seconds)
        return self._poll_seconds

    def tell_producers_not_to_notify(self, conn: Connection[Any], poll: OutboxPollResult) -> None:
        """Cancel the request for NOTIFY (the sleep mark), so that producers stop notifying."""
        self.mark_notify_request_stale()
        if poll.is_marked:
            fanout.ask_producers_not_to_notify(conn)

    def mark_notify_request_stale(self) -> None:
        """Make the next wait ask producers for NOTIFY again (step 1 in the class docstring)."""
        self._request_transaction_id = None


class NotifyListener:
    """Waits for producers' notifications on the fan-out's own connection, and calls ``on_notify``.

    It tests itself periodically through the ``notifier`` connection, and polling slows down only
    while the tests arrive. It does not listen behind a pooler, where another client would receive
    the notifications.
    """

    def __init__(
        self,
        db: ReconnectingDbConnection,
        notifier: ReconnectingDbConnection,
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
        self._connection_count = 0
        self._may_listen = False
        self._is_listening = False
        self._has_notification = False
        self._test_sent_at = self._test_received_at = -math.inf

    @property
    def is_notify_working(self) -> bool:
        """Whether a test notification arrived recently."""
        return self._clock() - self._test_received_at < 2 * NOTIFY_TEST_INTERVAL_SECONDS

    def wait_for_notification(self, seconds: float, *, is_wanted: bool = True) -> float:
        """Wait up to ``seconds`` for a notification and return 0.

        If this connection is not listening, return ``seconds`` at once, for the caller to wait.
        """
        try:
            with self._db.borrow() as conn:
                if self._db.opened != self._connection_count:
                    self._set_up_new_connection(conn)
                should_listen = is_wanted and self._may_listen
                if self._is_listening != should_listen:
                    if self._is_listening:
                        fanout.stop_listening(conn)
                    else:
                        fanout.listen_for_notifications(conn)
                    self._is_listening = not self._is_listening
                    # After LISTEN, poll at once: earlier commits sent this connection no NOTIFY.
                    self._has_notification = self._is_listening
                if not self._is_listening:
                    return seconds
                self._send_test_notify_if_due()
                self._wait_on_socket(conn, seconds)
        except Exception:
            self._test_received_at = -math.inf
            raise
        self._has_notification = False
        return 0

    def _set_up_new_connection(self, conn: Connection[Any]) -> None:
        self._test_sent_at = self._test_received_at = -math.inf
        self._may_listen = not is_transaction_pooled(conn)
        self._is_listening = False
        if self._connection_count:
            # After a reconnect, also reopen the connection that sends test notifications: the same
            # outage may have broken it.
            self._notifier.close()
        self._connection_count = self._db.opened
        if not self._may_listen:
            log.info("doorbell.unheard reason=pooler")
        # This handler gets the notifications that arrive together with a statement's result.
        conn.add_notify_handler(lambda notice: self._on_notification(is_test=bool(notice.payload)))

    def _wait_on_socket(self, conn: Connection[Any], seconds: float) -> None:
        # First read the notifications that libpq has buffered: polling the socket would miss them.
        self._read_buffered_notifications(conn)
        poll = select.poll()
        poll.register(conn.fileno(), select.POLLIN)
        while seconds >= 0 and not self._has_notification and not self._is_stopping():
            if poll.poll(1000 * min(seconds, _SHUTDOWN_CHECK_SECONDS)):
                conn.pgconn.consume_input()
                self._read_buffered_notifications(conn)
                return
            seconds -= _SHUTDOWN_CHECK_SECONDS

    def _read_buffered_notifications(self, conn: Connection[Any]) -> None:
        while notice := conn.pgconn.notifies():
            self._on_notification(is_test=bool(notice.extra))

    def _on_notification(self, *, is_test: bool) -> None:
        if is_test:
            self._test_received_at = self._clock()
        else:
            self._has_notification = True
            self._on_notify()

    def _send_test_notify_if_due(self) -> None:
        now = self._clock()
        if now - self._test_sent_at >= NOTIFY_TEST_INTERVAL_SECONDS:
            # Record the time before sending the test NOTIFY. Otherwise a failing test would be
            # repeated on every call, and its errors would keep the fan-out backing off.
            self._test_sent_at = now
            with self._notifier.borrow() as conn:
                fanout.send_test_pg_notify(conn)

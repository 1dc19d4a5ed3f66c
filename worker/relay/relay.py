"""The step that relays one source: read a batch, write its events, then remove its rows.

A crash between the last two leaves rows that are read again, and recognised by their events' ids.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from datetime import datetime, timedelta
from typing import Final

import psycopg

from fencepost.encryption.keyring import Keyring
from fencepost.errors import DatabaseUnavailableError, FencepostError
from fencepost.relay.cursor import BEGINNING, Cursor
from fencepost.relay.rows import Row
from fencepost.relay.times import Moment
from fencepost.store.relay import refusals
from fencepost.store.relay.outbox import Read, Reading
from fencepost.store.relay.sources import Lease, LeaseLostError, Report, open_url
from fencepost.store.sending.refused_rows import reason_of
from fencepost.worker.relay.intake import Installation, Intake, Outcome, RewoundError
from fencepost.worker.relay.link import Link
from fencepost.worker.relay.source import SourceConnection

log = logging.getLogger(__name__)

BUSY_POLL_SECONDS: Final = 0.03
IDLE_POLL_SECONDS: Final = 0.2
_BUSY_FOR_SECONDS: Final = 2.0  # after the last row
_RETRY_SECONDS: Final = 1.0
_TIDY_SECONDS: Final = 2.0
_MEASURE_SECONDS: Final = 1.0
_HOLD_SECONDS: Final = 0.1
_EXPIRY_PASS_SECONDS: Final = 30.0

MAX_COPIED_BYTES: Final = 8 * 1024**2
"""A row that is larger than this, and than the limit of payloads, stays in its source."""
_OTHER_COLUMNS_BYTES: Final = 64 * 1024


class Relay:
    """Relays a source for as long as its lease is renewed.

    Attributes:
        valid_until: when the lease ends at the earliest. Later, the source is left alone.
        is_lost: a database has refused the lease's token.
        failing_since: when the source or this worker last began to fail, if it still does.
    """

    def __init__(
        self, at: Installation, lease: Lease, endpoint_keyring: Keyring, *, valid_until: float
    ) -> None:
        self.lease = lease
        self.valid_until = valid_until
        self.is_lost = False
        self.failing_since: float | None = None
        self.on_change: Callable[[], None] = lambda: None
        """Called when the report has news that should not wait."""
        self._at = at
        self._clock = at.clock
        self._source = SourceConnection(
            lambda: open_url(endpoint_keyring, lease.source_id, lease.url_sealed),
            lease.schema,
            on_connect=self._forget_position,
            clock=at.clock,
        )
        self._intake = Intake(at, lease, unmark=self._unmark)
        self._cursor = Cursor()
        self._problem = lease.problem
        self._caught_up: Moment | None = None
        if lease.caught_up_ago is not None and lease.caught_up_by_source is not None:
            self._caught_up = Moment(at.clock() - lease.caught_up_ago, lease.caught_up_by_source)
        self._backlog: tuple[int, float, float] | None = None  # rows, their lag, and when measured
        self._first_held: int | None = None
        self._expired_after: int | None = BEGINNING  # None once no row is kept, nor will be
        self._expiry_began_at = at.clock()
        self._is_new = True
        self._last_row_at = self._tidied_at = self._released_at = -math.inf

    def __call__(self) -> float:
        """Relay one batch, and return the seconds until the next."""
        if self.is_lost or self._clock() > self.valid_until:
            self.close()
            return IDLE_POLL_SECONDS
        try:
            pause = self._step()
        except LeaseLostError:
            self.is_lost = True
            self.on_change()
            return 0
        except RewoundError:
            return 0
        except DatabaseUnavailableError:
            raise
        except FencepostError as error:
            self._note_failure(str(error))
            return _RETRY_SECONDS
        except Exception as error:
            why = reason_of(error) if isinstance(error, psycopg.Error) else type(error).__name__
            self._note_failure(f"its events cannot be written: {why}")
            raise
        self.failing_since = None
        away = [f"node {name} is away: {why}" for name, why in self._intake.nodes.away.items()]
        is_held_up = away and self._intake.held
        self._set_problem(f"some tenants' rows wait, because {away[0]}" if is_held_up else None)
        return pause

    def report(self) -> Report:
        """Return what is known of the source. Any thread may call this."""
        now = self._clock()
        caught_up = self._caught_up
        backlog, lag, measured_at = self._backlog or (None, None, None)
        return Report(
            problem=self._problem,
            backlog=backlog,
            lag=lag,
            read_ago=None if measured_at is None else now - measured_at,
            caught_up_ago=None if caught_up is None else now - caught_up.ours,
            caught_up_by_source=None if caught_up is None else caught_up.theirs,
        )

    def links(self) -> list[Link]:
        """Return the connections that a frozen server could block. Any thread may call this."""
        return [*filter(None, [self._source.link]), *self._intake.nodes.all()]

    def close(self) -> None:
        """Close the connections."""
        self._source.close()
        self._intake.close()

    def _step(self) -> float:
        has_more = False
        if self._clock() >= self._tidied_at + _TIDY_SECONDS:
            has_more = self._tidy()
            self._tidied_at = -math.inf if has_more else self._clock()
        self._release_held()
        read = self._relay_waiting()
        if read.is_full or has_more:
            return 0
        self._source.note_success()
        is_busy = self._intake.held or self._clock() < self._last_row_at + _BUSY_FOR_SECONDS
        return BUSY_POLL_SECONDS if is_busy else IDLE_POLL_SECONDS

    def _relay_waiting(self) -> Read:
        with self._source.use() as outbox:
            read = outbox.read_waiting(self._cursor, self._reading())
        if read.rows:
            outcome = self._intake.write(read.rows)
            self._remove(outcome, is_kept=self.lease.keep_seconds > 0)
            self._note_held(read.rows, outcome)
            self._last_row_at = self._clock()
        self._cursor.advance(
            [row.id for row in read.rows],
            read.open_transactions,
            is_full=read.is_full,
            began=read.began,
            ended=read.ended.ours,
        )
        self._note_backlog(read)
        return read

    def _reading(self) -> Reading:
        limit = self._intake.max_payload_bytes + _OTHER_COLUMNS_BYTES
        return Reading(list(self._intake.held), max(limit, MAX_COPIED_BYTES), self._caught_up)

    def _remove(self, outcome: Outcome, *, is_kept: bool) -> None:
        """Delete or mark the rows that are done. One that was too large to copy stays."""
        with self._source.use() as outbox:
            outbox.mark([row for row in outcome.rows if row.is_left], None)
        if not is_kept:
            with self._source.use() as outbox:
                outbox.delete([row for row in outcome.rows if not row.is_left])
            return
        for at, rows in outcome.done.items():
            with self._source.use() as outbox:
                outbox.mark([row for row in rows if not row.is_left], at)

    # Tenants whose node is away, or that are moving

    def _note_held(self, rows: Sequence[Row], outcome: Outcome) -> None:
        done = {row.id for row in outcome.rows}
        waiting = [row.id for row in rows if row.id not in done]
        if self._first_held is not None:
            waiting.append(self._first_held)
        self._first_held = min(waiting, default=None)

    def _release_held(self) -> None:
        """The cursor has passed their rows, so a sweep follows. It must not take all the time."""
        pause = max(_HOLD_SECONDS, 5 * self._cursor.sweep_seconds)
        if not self._intake.held or self._clock() < self._released_at + pause:
            return
        self._released_at = self._clock()
        if self._intake.release():
            self._cursor.sweep()
        if not self._intake.held:
            self._first_held = None

    # The report

    def _note_backlog(self, read: Read) -> None:
        is_first = self._backlog is None
        if not read.is_full and not self._intake.held:
            self._caught_up = Moment(read.began, read.ended.theirs)
            self._backlog = (0, 0.0, read.began)
        elif self._backlog is None or self._clock() >= self._backlog[2] + _MEASURE_SECONDS:
            firsts = [row.id for row in read.rows[-1:]] + [*filter(None, [self._first_held])]
            with self._source.use() as outbox:
                count, lag = outbox.measure(min(firsts, default=BEGINNING), self._caught_up)
            self._backlog = (count, lag, self._clock())
        if is_first:
            self.on_change()

    def _note_failure(self, problem: str) -> None:
        if self.failing_since is None:
            self.failing_since = self._clock()
        self._set_problem(problem)

    def _set_problem(self, problem: str | None) -> None:
        if problem == self._problem:
            return
        if problem:
            log.warning("source.failing source=%s error=%r", self.lease.name, problem)
        else:
            log.info("source.recovered source=%s", self.lease.name)
        self._problem = problem
        self.on_change()

    # Every few seconds

    def _tidy(self) -> bool:
        """Check the nodes, retry refused rows and delete expired ones. Return if more is due."""
        now = self._intake.check_nodes()
        if self._is_new:
            with self._at.db.use() as conn:
                refusals.retry_keyless(conn, self.lease)
            self._is_new = False
        has_retried = self._retry_refused()
        with self._source.use() as outbox:
            outbox.check()  # row-level security hides rows without any error
        self._settle_left()
        return self._delete_expired(now) or has_retried

    def _retry_refused(self) -> bool:
        with self._at.db.use() as conn:
            keyring = self._at.producer.keyring
            rows = refusals.read_retrying(conn, self.lease, keyring, self._clock())
        done = self._intake.write(rows).rows if rows else []
        if done:
            with self._at.db.use() as conn:
                refusals.forget_retried(conn, [row.event_id for row in done])
        return bool(done)

    def _settle_left(self) -> None:
        """Carry out in the source what was decided about the rows that were too large to copy."""
        with self._at.db.use() as conn:
            left = refusals.list_left(conn, self.lease)
        if retrying := [each for each in left if each.is_retrying]:
            with self._source.use() as outbox:
                outbox.retry_left([each.row_id for each in retrying])
            self._cursor.sweep()
            with self._at.db.use() as conn:
                refusals.forget_retried(conn, [each.id for each in retrying])
        if discarded := [each for each in left if not each.is_retrying]:
            with self._source.use() as outbox:
                outbox.delete_left([each.row_id for each in discarded])
            with self._at.db.use() as conn:
                refusals.forget_left(conn, [each.id for each in discarded])

    def _delete_expired(self, now: datetime) -> bool:
        """Delete a batch of kept rows. They are written once more, in case an event was lost."""
        after = self._expired_after
        if after is None:
            return False
        keep = timedelta(seconds=self.lease.keep_seconds)
        forgotten = now - self._at.retention
        with self._source.use() as outbox:
            if outbox.delete_forgotten(after=after, forgotten=forgotten):
                return True
        with self._source.use() as outbox:
            read = outbox.read_expired(self._reading(), after=after, before=now - keep)
        if read.rows:
            self._remove(self._intake.write(read.rows), is_kept=False)
            self._expired_after = read.rows[-1].id
        elif not keep and after == BEGINNING and not self._intake.held:
            self._expired_after = None
        if self._expired_after is not None and not read.is_full:
            self._restart_expiry()
        return read.is_full

    def _restart_expiry(self) -> None:
        """Go back for the rows that were passed over because they were relayed out of order."""
        if self._clock() >= self._expiry_began_at + _EXPIRY_PASS_SECONDS:
            self._expired_after = BEGINNING
            self._expiry_began_at = self._clock()

    def _unmark(self, since: datetime | None) -> bool:
        after: int | None = BEGINNING
        total = 0
        while after is not None:
            with self._source.use() as outbox:
                after, count = outbox.unmark(since, after=after)
            total += count
        self._cursor.sweep()
        return total > 0

    def _forget_position(self) -> None:
        """A new connection may lead to a restored database, whose ids start lower."""
        self._cursor = Cursor()

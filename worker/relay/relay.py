"""The step that relays one source: read a batch, write its events, then remove its rows.

After a crash between writing and removing, the rows are read again. Their event ids show that they
were already relayed, so no event is duplicated.

The relay polls. Logical decoding would need a replication right, and a slot that fills the source's
disk while no worker runs. ``NOTIFY`` would need a trigger, and makes the producers' commits queue.
"""

import logging
import math
import threading
from collections.abc import Callable
from typing import Final

import psycopg

from fencepost.encryption.keyring import Keyring
from fencepost.errors import DatabaseUnavailableError, FencepostError
from fencepost.store.relay.sources import RelayStatus, SourceLease, SourceLeaseLostError
from fencepost.store.sending.refused_rows import first_line_of_error
from fencepost.worker.relay.claim import ClaimPendingError
from fencepost.worker.relay.cleanup import SourceCleanup
from fencepost.worker.relay.intake import LostEventsError, SharedRelayResources
from fencepost.worker.relay.reader import SourceReader
from fencepost.worker.relay.source import LoginRefusedError

log = logging.getLogger(__name__)

BUSY_POLL_SECONDS: Final = 0.03
IDLE_POLL_SECONDS: Final = 0.2
# For how long after the last relayed row the source is polled every BUSY_POLL_SECONDS.
_FAST_POLL_DURATION_SECONDS: Final = 2.0
_MAINTENANCE_INTERVAL_SECONDS: Final = 2.0
_MAX_LOCK_WAIT_SECONDS: Final = 5.0  # in short tries, so that others can use the connection

# The pauses after consecutive failures, in seconds. The last one repeats.
_RETRY_PAUSES: Final = (1.0, 1.0, 2.0, 3.0)
_LOGIN_PAUSES: Final = (5.0, 10.0, 20.0, 30.0)

# When a relay counts as unable to work. Another worker seldom helps if the source is at fault.
_MAX_SOURCE_FAILURE_SECONDS: Final = 55.0
_MAX_OWN_FAILURE_SECONDS: Final = 5.0
_MAX_STUCK_SECONDS: Final = 40.0


class Relay:
    """Relays a source for as long as its lease is renewed.

    Attributes:
        valid_until: the earliest time at which the lease can expire. After it, relaying stops.
        is_lost: our database has refused the lease's token.
        has_news: its status has changed since it was last stored.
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
        self.has_news = False
        self.on_change: Callable[[], None] = lambda: None
        """Called when the relay's status has changed and should be stored at once."""
        self._clock = context.clock
        self._reader = SourceReader(context, lease, endpoint_keyring)
        self._cleanup = SourceCleanup(context, lease, self._reader)
        self._source = self._reader.source
        self._problem = lease.problem
        self._maintained_at = -math.inf
        self._db = context.db
        self._thread: threading.Thread | None = None
        self._step_due_at = self._worked_at = self._clock()
        self._give_up_at = math.inf
        self._next_login_at = -math.inf
        self._failures = 0
        self._is_aborted = False
        # A handover does not reset the backoff. An edit does, since it clears the problem.
        self._refused_logins = len(_LOGIN_PAUSES) if lease.problem else 0

    def __call__(self) -> float:
        """Relay one batch, and return the seconds until the next."""
        self._thread = threading.current_thread()
        pause = 0.0
        try:
            pause = self._step()
        finally:
            self._step_due_at = self._clock() + pause
        return pause

    @property
    def is_stuck(self) -> bool:
        """Whether its thread has long neither ended a step nor begun a statement on the source."""
        link = self._source.link
        active_at = max(self._step_due_at, link.used_at if link else -math.inf)
        return self._clock() >= active_at + _MAX_STUCK_SECONDS

    @property
    def cannot_work(self) -> bool:
        """Whether it has failed or been stuck for so long that another worker should try."""
        return self.is_stuck or self._clock() >= self._give_up_at

    def current_status(self) -> RelayStatus:
        """Return the source's current status and backlog. Any thread may call this."""
        now = self._clock()
        caught_up = self._reader.caught_up
        backlog, lag, measured_at = self._reader.backlog or (None, None, None)
        return RelayStatus(
            problem=self._problem or ("its relay is stuck" if self.is_stuck else None),
            backlog=backlog,
            lag=lag,
            read_ago=None if measured_at is None else now - measured_at,
            caught_up_ago=None if caught_up is None else now - caught_up.ours,
            caught_up_by_source=None if caught_up is None else caught_up.theirs,
            checkpoint=self._reader.checkpoint,
            warnings=self._source.warnings,
            deletions=None if self._source.link else self._source.claim.count_known_deletions(),
            shared_ago=self._source.claim.shared_ago,
            backoff=max(0.0, self._next_login_at - now),
        )

    def abort_if_past_deadline(self) -> None:
        """End a wait for a source that has frozen. Any thread may call this."""
        if link := self._source.link:
            link.abort_if_past_deadline()

    def abort(self) -> None:
        """End any wait for a database. Any thread may call this."""
        self._is_aborted = True
        if link := self._source.link:
            link.abort()
        if self._thread:
            self._db.abort_use_by(self._thread)

    def close(self) -> None:
        """Close the connection to the source."""
        self._source.close()

    def _step(self) -> float:
        if self.is_lost or self._clock() > self.valid_until:
            self.close()
            return IDLE_POLL_SECONDS
        try:
            pause = self._maintain_and_relay_batch()
        except SourceLeaseLostError:
            self.is_lost = True
            self._announce_news()
            return 0
        except (LostEventsError, ClaimPendingError) as error:
            return IDLE_POLL_SECONDS if isinstance(error, ClaimPendingError) else 0
        except DatabaseUnavailableError as error:
            problem = f"its relay cannot use Fencepost's own database. {error}"
            self._record_failure(problem, _MAX_OWN_FAILURE_SECONDS)
            raise
        except FencepostError as error:
            self._record_failure(str(error), _MAX_SOURCE_FAILURE_SECONDS)
            return self._back_off(error)
        except Exception as error:
            is_locked = isinstance(error, psycopg.errors.LockNotAvailable)
            if is_locked and self._clock() < self._worked_at + _MAX_LOCK_WAIT_SECONDS:
                return IDLE_POLL_SECONDS
            why = (
                first_line_of_error(error)
                if isinstance(error, psycopg.Error)
                else type(error).__name__
            )
            self._record_failure(
                f"its events cannot be written: {why}", _MAX_SOURCE_FAILURE_SECONDS
            )
            raise
        self._record_success()
        return pause

    def _record_success(self) -> None:
        self._worked_at = self._clock()
        self._give_up_at = math.inf
        self._next_login_at = -math.inf
        self._failures = 0
        self._refused_logins = 0
        self._report_problem_if_changed(self._source.claim.problem)

    def _maintain_and_relay_batch(self) -> float:
        has_more = False
        if self._clock() >= self._maintained_at + _MAINTENANCE_INTERVAL_SECONDS:
            self._source.check()
            has_more = self._cleanup.run()
            self._maintained_at = -math.inf if has_more else self._clock()
        is_first = self._reader.backlog is None
        has_more |= self._reader.relay_next_batch()
        if is_first:
            self._announce_news()
        if has_more:
            return 0
        self._source.reset_statement_timeout()
        is_busy = self._clock() < self._reader.last_row_at + _FAST_POLL_DURATION_SECONDS
        return BUSY_POLL_SECONDS if is_busy else IDLE_POLL_SECONDS

    def _back_off(self, error: FencepostError) -> float:
        if isinstance(error, LoginRefusedError):
            self._refused_logins = min(self._refused_logins + 1, len(_LOGIN_PAUSES))
            pause = _LOGIN_PAUSES[self._refused_logins - 1]
            self._next_login_at = self._clock() + pause
            return pause
        self._failures = min(self._failures + 1, len(_RETRY_PAUSES))
        return _RETRY_PAUSES[self._failures - 1]

    def _announce_news(self) -> None:
        self.has_news = True
        self.on_change()

    def _record_failure(self, problem: str, patience: float) -> None:
        if self._is_aborted:  # the error then says nothing about the source
            return
        self._give_up_at = min(self._give_up_at, self._clock() + patience)
        self._report_problem_if_changed(problem)

    def _report_problem_if_changed(self, problem: str | None) -> None:
        if problem == self._problem:
            return
        if problem:
            log.warning("source.failing source=%s error=%r", self.lease.name, problem)
        else:
            log.info("source.recovered source=%s", self.lease.name)
        self._problem = problem
        self._announce_news()

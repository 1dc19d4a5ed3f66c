"""The step that relays one source: read a batch, write its events, then remove its rows.

After a crash between writing and removing, the rows are read again. Their event ids show that they
were already relayed, so no event is duplicated.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from typing import Final

import psycopg

from fencepost.encryption.keyring import Keyring
from fencepost.errors import DatabaseUnavailableError, FencepostError
from fencepost.store.relay.sources import (
    RelayStatus,
    SourceLease,
    SourceLeaseLostError,
)
from fencepost.store.sending.refused_rows import first_line_of_error
from fencepost.worker.relay.cleanup import SourceCleanup
from fencepost.worker.relay.intake import (
    NodeLostEventsError,
    SharedRelayResources,
)
from fencepost.worker.relay.link import AbortableConnection
from fencepost.worker.relay.reader import SourceReader

log = logging.getLogger(__name__)

BUSY_POLL_SECONDS: Final = 0.03
IDLE_POLL_SECONDS: Final = 0.2
# For how long after the last relayed row the source is polled every BUSY_POLL_SECONDS.
_FAST_POLL_DURATION_SECONDS: Final = 2.0
_RETRY_AFTER_ERROR_SECONDS: Final = 1.0
_MAINTENANCE_INTERVAL_SECONDS: Final = 2.0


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
        self._clock = context.clock
        self._reader = SourceReader(context, lease, endpoint_keyring)
        self._cleanup = SourceCleanup(context, lease, self._reader)
        self._source = self._reader.source
        self._event_writer = self._reader.event_writer
        self._problem = lease.problem
        self._maintained_at = -math.inf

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
        caught_up = self._reader.caught_up
        backlog, lag, measured_at = self._reader.backlog or (None, None, None)
        return RelayStatus(
            problem=self._problem,
            backlog=backlog,
            lag=lag,
            read_ago=None if measured_at is None else now - measured_at,
            caught_up_ago=None if caught_up is None else now - caught_up.ours,
            caught_up_by_source=None if caught_up is None else caught_up.theirs,
            checkpoint=self._reader.checkpoint,
            warnings=self._source.warnings,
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
            has_more = self._cleanup.run()
            self._source.check()
            self._maintained_at = -math.inf if has_more else self._clock()
        is_first = self._reader.backlog is None
        has_more |= self._reader.relay_next_batch()
        if is_first:
            self.on_change()
        if has_more:
            return 0
        self._source.reset_statement_timeout()
        is_busy = (
            self._event_writer.held
            or self._clock() < self._reader.last_row_at + _FAST_POLL_DURATION_SECONDS
        )
        return BUSY_POLL_SECONDS if is_busy else IDLE_POLL_SECONDS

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

"""A relay's claim to be its table's only reader. ``fencepost.relay.readers`` explains how."""

import logging
import math
from collections import Counter
from collections.abc import Sequence
from typing import Final

from fencepost.relay.readers import SENIORITY_SECONDS, SHARED_TABLE_PROBLEM, Badge, ChangeTally
from fencepost.store.connections import is_through_pooler
from fencepost.store.relay import readers
from fencepost.store.relay.outbox import SourceError, SourceOutboxTable
from fencepost.store.relay.sources import SourceLease, SourceLeaseLostError
from fencepost.worker.relay.intake import SharedRelayResources

log = logging.getLogger(__name__)

_REPORT_FOR_SECONDS: Final = 600.0
_LINGER_EVERY_SECONDS: Final = 15.0
# In older versions, an idle backend can report its last changes at any later time.
_PUNCTUAL_STATISTICS_VERSION: Final = 150000
_DELETED_WARNING: Final = (
    "its statistics count deletions by something else in the last ten minutes; unless those were"
    " rolled back or of rows already sent, look for a cleanup job or another installation that"
    " reads this table"
)
_UPDATED_WARNING: Final = (
    "something else has updated its rows in the last ten minutes; unless a producer did so before"
    " its commit, look for another installation that reads this table"
)


class ClaimPendingError(SourceError):
    """An earlier reader was here a moment ago. A few seconds will show whether it still is."""


class TableClaim:
    """One lease's claim.

    Attributes:
        is_granted: whether the current connection may touch the table's rows.
    """

    def __init__(self, context: SharedRelayResources, lease: SourceLease) -> None:
        self.is_granted = False
        self._db = context.db
        self._clock = context.clock
        self._lease = lease
        self._is_pooled = False
        self._deletions = ChangeTally()
        self._updates = ChangeTally()
        self._rows_changed: Counter[str] = Counter()
        self._run: str
        self._run, self._deletions.ceiling = lease.deletions or ("", math.inf)
        self._since: int | None = None
        self._first_look: int | None = None
        self._our_readers: set[int] = set()  # each restart of our database adds one
        self._awaited: dict[Badge, float] = {}  # when each earlier reader's badge lapses
        self._shared_at = (
            -math.inf if lease.shared_ago is None else self._clock() - lease.shared_ago
        )
        self._hinted_at: dict[str, float] = {}  # by warning
        self._renewed_at = -math.inf
        self._lingered_at = -math.inf

    @property
    def problem(self) -> str | None:
        """What the operator must hear although the relay goes on."""
        return None if self.shared_ago is None else SHARED_TABLE_PROBLEM

    @property
    def shared_ago(self) -> float | None:
        """The seconds since another reader was noticed, if that is still to be reported."""
        seconds = self._clock() - self._shared_at
        return seconds if seconds < _REPORT_FOR_SECONDS else None

    @property
    def warnings(self) -> list[str]:
        """What the statistics hint at. They also count changes that lose no row."""
        since = self._clock() - _REPORT_FOR_SECONDS
        return [warning for warning, at in self._hinted_at.items() if at > since]

    def count_known_deletions(self) -> tuple[str, float] | None:
        """Return the server's run, and the most deletions that its statistics may show by now."""
        known = self._known_deletions
        return (self._run, known) if math.isfinite(known) else None

    def start_on(self, outbox: SourceOutboxTable) -> None:
        """Begin on a new connection, which may lead to another server."""
        self.is_granted = False
        self._first_look = None
        self._is_pooled = is_through_pooler(outbox.conn)
        known = self._known_deletions
        self._rows_changed = outbox.rows_changed
        excused = int(outbox.conn.info.server_version < _PUNCTUAL_STATISTICS_VERSION)
        self._deletions = ChangeTally(excused=excused)
        self._deletions.ceiling = known
        self._updates = ChangeTally(excused=excused)

    def renew(self, outbox: SourceOutboxTable) -> None:
        """Look for other readers, and renew our badge unless one was here first.

        Raises:
            ClaimPendingError: try again shortly.
            SourceLeaseLostError: also if the source has now been paused, as the second reader.
        """
        if self._clock() >= self._renewed_at + SENIORITY_SECONDS:
            self._since = None
        seen = self._look(outbox)
        first_look = self._first_look = self._first_look or seen.now
        with self._db.borrow() as conn:
            reader, stored_since = readers.read_standing(conn, self._lease, seen.table)
        self._our_readers.add(reader)
        others = [badge for badge in seen.badges if badge.reader not in self._our_readers]
        if any(badge.since == stored_since for badge in others):  # we are its copy
            stored_since = None
        since = min(self._since or stored_since or seen.now, seen.now)
        ours = Badge(since, reader, seen.table, seen.now)
        rivals = [badge for badge in others if badge.alive_at > first_look]
        if any(badge < ours for badge in rivals):
            self._give_way()
        self._wait_out([badge for badge in others if badge < ours], seen.now)
        readers.wear(outbox, ours)
        if ours.since != stored_since:
            with self._db.borrow() as conn:
                readers.store_standing(conn, self._lease, ours)
        # A reader that began after us is no predecessor: it got in while we were away.
        if any(badge.since > ours.since for badge in others):
            self._shared_at = self._clock()
            if self._is_pooled and not self.is_granted:
                readers.show_badge_in_pool(outbox)
        self._since = ours.since
        self._renewed_at = self._clock()
        self.is_granted = True

    @property
    def _known_deletions(self) -> float:
        return self._deletions.ceiling + self._rows_changed["DELETE"]

    def _look(self, outbox: SourceOutboxTable) -> readers.Sighting:
        # Lingering delays rows, so a relay that is under way needs a reason.
        changed_at = max([self._shared_at, *self._hinted_at.values()])
        has_reason = changed_at > self._lingered_at + _LINGER_EVERY_SECONDS
        lingers = self._is_pooled and (self._since is None or not self.is_granted or has_reason)
        if lingers:
            self._lingered_at = self._clock()
        busy_since = readers.read_pool_busy_since(outbox) if self._is_pooled else math.inf
        seen = readers.look(outbox, lingers=lingers)
        self._compare_statistics(seen, busy_since)
        return seen

    def _compare_statistics(self, seen: readers.Sighting, busy_since: float) -> None:
        if seen.run != self._run:  # another server or table has other statistics
            self._deletions.ceiling = math.inf
        self._run = seen.run
        ours = self._rows_changed
        times = {"now": seen.now / 1000, "busy_since": busy_since}
        if self._deletions.shows_others(total=seen.deleted, ours=ours["DELETE"], **times):
            self._hinted_at[_DELETED_WARNING] = self._clock()
        if self._updates.shows_others(total=seen.updated, ours=ours["UPDATE"], **times):
            self._hinted_at[_UPDATED_WARNING] = self._clock()

    def _give_way(self) -> None:
        self.is_granted = False
        with self._db.borrow() as conn:
            readers.give_way(conn, self._lease)
        log.warning("source.second_reader source=%s", self._lease.name)
        raise SourceLeaseLostError

    def _wait_out(self, badges: Sequence[Badge], source_time: int) -> None:
        """Remember the badges, since one in a pool is not visible at every look."""
        now = self._clock()
        for badge in badges:
            self._awaited.setdefault(badge, now + badge.seconds_left(source_time))
        if any(now < lapses_at for lapses_at in self._awaited.values()):
            self.is_granted = False
            raise ClaimPendingError("it waits to see whether its table's last reader has stopped")

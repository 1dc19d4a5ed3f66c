"""The step that probes endpoints that are down, and lets deliveries go when their wait is over."""

from collections.abc import Callable
from typing import Any, Final

from psycopg import Connection

from fencepost.store.connections import set_short_lock_timeout
from fencepost.store.health import tracking
from fencepost.store.rows import force_index_order
from fencepost.store.sending import deferrals
from fencepost.worker.jobs import USUAL_PAUSE
from fencepost.worker.loop import ReconnectingDbConnection
from fencepost.worker.sending.in_flight import LeaseRegistry

_ENDPOINTS_REVIEWED_PER_SECOND: Final = 500
_MAX_REVIEW_INTERVAL_SECONDS: Final = 10.0


def follow_rests(db: ReconnectingDbConnection, in_flight: LeaseRegistry) -> float:
    """Stop claiming for the endpoints that have just asked any worker for a rest."""
    with db.borrow() as conn:
        for subscription_id, seconds in deferrals.list_new_rests(conn):
            in_flight.pause_subscription_claims(subscription_id, seconds)
    return USUAL_PAUSE


class ReviewDeferralsStep:
    """Works in batches, one worker at a time. ``on_due`` is called when deliveries become due."""

    def __init__(
        self,
        db: ReconnectingDbConnection,
        *,
        on_due: Callable[[], None],
        clock: Callable[[], float],
    ) -> None:
        self._db = db
        self._on_due = on_due
        self._clock = clock
        self._next_review_at = clock()

    def __call__(self) -> float:
        """End outdated deferrals, defer the backlogs of down endpoints, and start their probes."""
        with self._db.borrow() as conn, conn.transaction():
            set_short_lock_timeout(conn)
            if not tracking.try_lock_incidents(conn):
                return USUAL_PAUSE
            force_index_order(conn)
            down = deferrals.count_down(conn)
            ended = self._review_if_due(conn, down)
            endpoints = deferrals.list_to_probe(conn) if down else []
            is_deferring = bool(endpoints) and deferrals.defer_backlogs(conn, endpoints)
            if endpoints and not is_deferring:
                deferrals.forget_unknown(conn, endpoints)
                deferrals.start_probes(conn, endpoints)
        if ended or endpoints:
            self._on_due()
        return 0 if ended or is_deferring else USUAL_PAUSE

    def _review_if_due(self, conn: Connection[Any], down: int) -> int:
        """A review looks at every down endpoint, so it is rarer when there are thousands."""
        if self._clock() < self._next_review_at:
            return 0
        if not (ended := deferrals.review_outdated(conn)):
            rest = min(_MAX_REVIEW_INTERVAL_SECONDS, down // _ENDPOINTS_REVIEWED_PER_SECOND)
            self._next_review_at = self._clock() + rest
        return ended

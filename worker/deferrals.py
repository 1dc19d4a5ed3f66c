"""The step that probes endpoints that are down, and lets deliveries go when their wait is over."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from fencepost.store.connections import set_short_lock_timeout
from fencepost.store.health import tracking
from fencepost.store.sending import deferrals
from fencepost.worker.loop import ReconnectingDbConnection

DEFERRAL_POLL_SECONDS: Final = 2.0


class ReviewDeferralsStep:
    """Works in batches, one worker at a time. ``on_due`` is called when deliveries become due."""

    def __init__(self, db: ReconnectingDbConnection, *, on_due: Callable[[], None]) -> None:
        self._db = db
        self._on_due = on_due

    def __call__(self) -> float:
        """End outdated deferrals, defer the backlogs of down endpoints, and start their probes."""
        with self._db.borrow() as conn, conn.transaction():
            set_short_lock_timeout(conn)
            if not tracking.try_lock_incidents(conn):
                return DEFERRAL_POLL_SECONDS
            deferrals.pin_plans(conn)
            ended = deferrals.review_outdated(conn)
            endpoints = deferrals.list_to_probe(conn)
            is_deferring = bool(endpoints) and deferrals.defer_backlogs(conn, endpoints)
            if endpoints and not is_deferring:
                deferrals.forget_unknown(conn, endpoints)
                deferrals.start_probes(conn, endpoints)
        if ended or endpoints:
            self._on_due()
        has_more = ended or is_deferring or len(endpoints) == deferrals.DELIVERIES_PER_BATCH
        return 0 if has_more else DEFERRAL_POLL_SECONDS

"""Turns failures into local errors while their route has an outage of our own."""

import logging
import random
from dataclasses import replace
from typing import Final, cast

from fencepost.deliveries.retry import MAX_LOCAL_ERROR_DELAY, escape_and_truncate
from fencepost.deliveries.states import Cause
from fencepost.health.routes import UNANSWERED_ERRORS, RouteName
from fencepost.models import ErrorClass
from fencepost.store.health.routes import list_failing_routes
from fencepost.store.sending.settlements import LeaseOutcome
from fencepost.worker.jobs import USUAL_PAUSE
from fencepost.worker.loop import ReconnectingDbConnection

log = logging.getLogger(__name__)

ROUTE_POLL_SECONDS: Final = 2.0


class FailingRoutes:
    """A step that learns which routes are failing. Every request is still sent."""

    def __init__(self, db: ReconnectingDbConnection, rng: random.Random) -> None:
        self._db = db
        self._rng = rng
        self._names: frozenset[str] = frozenset()

    def __call__(self) -> float:
        """Read the verdict of whichever worker follows the trail."""
        with self._db.borrow() as conn:
            names = frozenset(each.name for each in list_failing_routes(conn))
        for name in names ^ self._names:
            log.warning("route.%s route=%s", "failing" if name in names else "recovered", name)
        self._names = names
        return USUAL_PAUSE

    def excuse(self, failure: LeaseOutcome) -> LeaseOutcome | None:
        """Return the failure as one of ours, which uses no attempt or time, or else None."""
        error = str(failure.detail.get("symptom", failure.error))
        if not (self._names and error in UNANSWERED_ERRORS) or failure.status or failure.is_ours:
            return None
        ip = cast("str | None", failure.detail.get("ip"))
        route = RouteName.of_failure(error, ip, by_proxy="proxy" in failure.detail)
        if route not in self._names:
            return None
        detail = {
            key: each for key, each in failure.detail.items() if key not in {"code", "summary"}
        }
        message = f"{route.in_words} fails for nearly all hosts ({failure.message or error})"
        return replace(
            failure,
            cause=Cause.RETRY,
            delay=MAX_LOCAL_ERROR_DELAY * self._rng.uniform(0.5, 1),
            error=ErrorClass.LOCAL_ERROR,
            message=escape_and_truncate(message),
            detail={**detail, "symptom": error},
            reason="local_error",
            is_ours=True,
        )

"""Divides the buckets of tenants among the workers, while the fan-out is behind.

Otherwise every worker reads all buckets, so that whichever is awake can take a new event at once.
A share only keeps workers from reading the same rows. Order does not depend on it, since a write
locks its buckets. So workers may briefly disagree, and nobody waits for one that has fallen silent.
"""

import logging
import math
from collections.abc import Callable
from datetime import timedelta
from typing import Any, Final

import psycopg
from psycopg import Connection

from fencepost.store.sending import fanout
from fencepost.store.sending.refused_rows import first_line_of_error, is_server_or_network_error

log = logging.getLogger(__name__)

SHARE_DURATION: Final = timedelta(seconds=1.25)
RENEWAL_SECONDS: Final = 0.25
"""Within the sum of these two, the others take over the share of a frozen or dead worker."""

SHARING_SECONDS: Final = 1.0
"""How long a worker keeps its share after the fan-out has caught up."""


class BucketSharing:
    """One worker's part in dividing the buckets."""

    def __init__(self, worker_id: str, clock: Callable[[], float]) -> None:
        self._worker_id = worker_id
        self._clock = clock
        self._share: fanout.Share | None = None
        self._renew_at = -math.inf
        self._leave_at = -math.inf

    def choose_share(self, conn: Connection[Any], is_behind: bool) -> fanout.Share:  # noqa: FBT001
        """Return the buckets that this worker reads next."""
        now = self._clock()
        if is_behind:
            self._leave_at = now + SHARING_SECONDS
        try:
            if now < self._leave_at and now >= self._renew_at:
                self._renew_at = now + RENEWAL_SECONDS
                self._share = fanout.join_sharing(conn, self._worker_id, duration=SHARE_DURATION)
            elif now >= self._leave_at and self._share:
                fanout.leave_sharing(conn, self._worker_id)
                self._share = None
        except psycopg.Error as error:
            self._share = None
            if is_server_or_network_error(conn, error):
                raise
            log.warning("registry.refused error=%s", first_line_of_error(error))
        return self._share or fanout.ALL_BUCKETS

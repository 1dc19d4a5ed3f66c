"""The step that rebuilds bloated indexes. Workers have that right from PostgreSQL 17 on."""

import logging
import math
from collections.abc import Callable
from contextlib import closing, suppress
from datetime import timedelta
from typing import Any, Final

import psycopg
from psycopg import Connection
from psycopg.pq import TransactionStatus

from fencepost.store.connections import connect, set_short_lock_timeout
from fencepost.store.installation import bloat, checks
from fencepost.store.installation.grants import FIRST_VERSION_WITH_MAINTAIN
from fencepost.store.sending.refused_rows import first_line_of_error
from fencepost.worker.loop import ReconnectingDbConnection

log = logging.getLogger(__name__)

BLOAT_FACTOR: Final = 3
SLACK_BYTES = 16 * 1024**2
"""An index is rebuilt when it is over this factor times its entries' size, plus the slack."""

CHECK_SECONDS: Final = 3600.0
POLL_SECONDS: Final = 1.0
SAME_INDEX_SECONDS: Final = 24 * 3600.0
"""How long a worker leaves an index alone after it has tried to rebuild it."""

REBUILD_TIMEOUT: Final = timedelta(hours=6)


class RebuildIndexesStep:
    """Rebuilds one index at a time, on a connection of its own, and only polls for the result."""

    def __init__(
        self,
        db: ReconnectingDbConnection,
        *,
        url: str,
        schema: str | None,
        clock: Callable[[], float],
    ) -> None:
        self._db = db
        self._url = url
        self._schema = schema
        self._clock = clock
        self._first_check_at = clock() + CHECK_SECONDS
        self._tried_at: dict[str, float] = {}
        self._builder: Connection[Any] | None = None
        self._index_name = ""
        self.has_connection = True
        """Whether the worker's budget has a connection for rebuilds."""

    def __call__(self) -> float:
        """Follow the running rebuild, or start one. A migration interrupts it."""
        if (wait := self._first_check_at - self._clock()) > 0:
            return wait
        if not self.has_connection:
            return CHECK_SECONDS
        with self._db.borrow() as conn:
            is_pooled = conn.prepare_threshold is None  # a rebuild needs settings for its session
            if is_pooled or conn.info.server_version < FIRST_VERSION_WITH_MAINTAIN:
                return CHECK_SECONDS
            has_work = not bloat.is_migration_running(conn) and bool(
                self._builder or self._next_index(conn) or bloat.has_unfinished_index(conn)
            )
        try:
            if has_work and self._advance():
                return POLL_SECONDS
        except psycopg.Error as error:
            reason = first_line_of_error(error)
            log.warning("index.not_rebuilt index=%s error=%r", self._index_name, reason)
        self.close()
        return CHECK_SECONDS

    def close(self) -> None:
        """Interrupt the running rebuild. A later check drops what it leaves."""
        builder = self._builder
        self._builder = None
        self._index_name = ""
        if builder:
            with closing(builder), suppress(psycopg.Error):
                if builder.info.transaction_status == TransactionStatus.ACTIVE:
                    builder.cancel_safe(timeout=POLL_SECONDS)

    def _advance(self) -> bool:
        """Start the next rebuild unless one is running. Return False if there is none to start."""
        builder = self._builder
        if builder is None:
            builder = self._builder = connect(
                self._url,
                role="worker",
                schema=self._schema,
                name="fencepost reindex",
                statement_limit=REBUILD_TIMEOUT,
            )
            if not bloat.try_lock_rebuilds(builder):
                return False
            if not bloat.drop_unfinished_indexes(builder):
                for name in bloat.list_abandoned_indexes(builder):
                    log.warning("index.not_dropped index=%s advice='run fencepost doctor'", name)
        elif bloat.is_rebuild_done(builder):
            log.info("index.rebuilt index=%s", self._index_name)
        else:
            return True
        if index := self._next_index(builder):
            log.info("index.rebuilding index=%s bytes=%d", index.name, index.bytes)
            self._index_name = index.name
            self._tried_at[index.name] = self._clock()
            bloat.start_rebuild(builder, index)
        return index is not None

    def _next_index(self, conn: Connection[Any]) -> bloat.BloatedIndex | None:
        # Rows that vacuum cannot remove yet look like bloat, and a rebuild would keep them.
        if bloat.is_dump_running(conn) or checks.list_under_vacuumed_tables(conn):
            return None
        with conn.transaction():
            set_short_lock_timeout(conn)
            indexes = bloat.list_bloated_indexes(conn, factor=BLOAT_FACTOR, slack=SLACK_BYTES)
        for index in indexes:
            since_try = self._clock() - self._tried_at.get(index.name, -math.inf)
            if index.may_rebuild and since_try >= SAME_INDEX_SECONDS:
                return index
        return None

"""Publishes the events of several HTTP calls in one round trip and one commit."""

import logging
import select
from collections.abc import Sequence
from typing import Any, Final
from uuid import UUID

import psycopg
from psycopg import Connection

from fencepost import connections
from fencepost.dashboard.db import database
from fencepost.dashboard.runtime import ProcessServices
from fencepost.publish import validate_and_seal_events
from fencepost.store.connections import is_database_outage
from fencepost.store.publishing.publish import HttpPublishRequest, publish_http_batch
from fencepost.store.schema import head_revision

log = logging.getLogger(__name__)


class GroupCommitter:
    """Publishes batches of events over its own connection, opened on first use. Not thread-safe."""

    def __init__(self, runtime: ProcessServices) -> None:
        self._runtime: Final = runtime
        self._conn: Connection[Any] | None = None
        self._producer = runtime.producer()
        # Changes with the event type catalogue and the workers' encryption keys, which
        # ``_producer`` caches. If it is outdated, the database publishes nothing.
        self._cache_version = b""

    def publish(
        self, calls: Sequence[HttpPublishRequest], *, may_retry: bool = True
    ) -> list[UUID | None]:
        """Return each new event's id, or None where it is certain that nothing was published.

        After an exception the events may or may not exist, so they must not be published again.
        """
        ids: list[UUID | None] = [None] * len(calls)
        try:
            conn = self._ensure_connection()
            run = connections.join_transaction(conn, writes_to=None)
            sealed = validate_and_seal_events(
                run, [call.event for call in calls], producer=self._producer
            )
        except Exception:  # noqa: BLE001  # the Flask view retries each call and reports errors
            return ids
        valid = [(index, each) for index, each in enumerate(sealed) if each]
        batch = [(calls[index], each) for index, each in valid]
        try:
            stamp, published_numbers = publish_http_batch(
                conn,
                batch,
                revision=head_revision(),
                stamp=self._cache_version,
                node=self._producer.node,
            )
        except psycopg.Error as error:
            if conn.closed or is_database_outage(error):
                raise
            log.info("api.commit_not_shared calls=%d sqlstate=%s", len(calls), error.sqlstate)
            if isinstance(error, psycopg.errors.ReadOnlySqlTransaction):
                self.close()  # reconnect next time, in case a failover made another server primary
            return ids
        if stamp != self._cache_version:
            self._cache_version = stamp
            self._producer = self._runtime.producer()
            return self.publish(calls, may_retry=False) if may_retry else ids
        for number in published_numbers:
            index, event = valid[number - 1]
            ids[index] = event.id
        return ids

    def close(self) -> None:
        """Close the connection."""
        if self._conn is not None:
            self._conn.close()
            self._conn = None

    def _ensure_connection(self) -> Connection[Any]:
        if self._conn is None or _is_closed_by_server(self._conn):
            self.close()
            settings = self._runtime.settings
            self._conn = database.open_autocommit_connection(str(settings.database_url), settings)
        return self._conn


def _is_closed_by_server(conn: Connection[Any]) -> bool:
    """Return whether the server has closed an idle connection, without a round trip.

    PostgreSQL sends a message before it disconnects, so a readable socket is taken as closed.
    """
    if conn.closed:
        return True
    poll = select.poll()
    poll.register(conn.fileno(), select.POLLIN)
    return bool(poll.poll(0))

"""Publishes the events of several HTTP calls in one round trip and one commit."""

import logging
import select
from collections.abc import Sequence
from typing import Any, Final, cast
from uuid import UUID

import psycopg
from psycopg import Connection
from sqlalchemy import Engine
from sqlalchemy.pool import PoolProxiedConnection

from fencepost import connections
from fencepost.dashboard.db.budget import pool_of
from fencepost.dashboard.runtime import ProcessServices
from fencepost.publish import validate_and_seal_events
from fencepost.store.connections import is_database_outage
from fencepost.store.publishing.publish import HttpPublishRequest, publish_http_batch
from fencepost.store.schema_version import head_revision

log = logging.getLogger(__name__)

# Calls that get no connection in this time go to the Flask view, which waits for longer.
_CONNECTION_WAIT_SECONDS: Final = 1.0


class GroupCommitter:
    """Publishes batches of events over a connection of the pool. Not thread-safe.

    Borrowing costs a round trip, so it keeps the connection until a request waits for one.
    """

    def __init__(self, runtime: ProcessServices, engine: Engine) -> None:
        self._runtime: Final = runtime
        self._engine: Final = engine
        self._borrowed: PoolProxiedConnection | None = None
        self._producer = runtime.producer()
        # Changes with the event type catalogue and the workers' encryption keys, which
        # ``_producer`` caches. If it is outdated, the database publishes nothing.
        self._cache_version = b""

    def publish(self, calls: Sequence[HttpPublishRequest]) -> list[UUID | None]:
        """Return each new event's id, or None where it is certain that nothing was published.

        After an exception the events may or may not exist, so they must not be published again.
        """
        try:
            return self._publish(calls, may_retry=True)
        finally:
            if pool_of(self._engine).is_awaited:
                self.give_back_connection()

    def _publish(
        self, calls: Sequence[HttpPublishRequest], *, may_retry: bool
    ) -> list[UUID | None]:
        ids: list[UUID | None] = [None] * len(calls)
        try:
            conn = self._borrow_connection()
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
                conn.close()  # reconnect next time, in case a failover made another server primary
            return ids
        if stamp != self._cache_version:
            self._cache_version = stamp
            self._producer = self._runtime.producer()
            return self._publish(calls, may_retry=False) if may_retry else ids
        for number in published_numbers:
            index, event = valid[number - 1]
            ids[index] = event.id
        return ids

    def give_back_connection(self) -> None:
        """Return the connection to the pool, or discard it if it is broken."""
        if (borrowed := self._borrowed) is None:
            return
        self._borrowed = None
        try:
            _unwrap(borrowed).autocommit = False
        except psycopg.Error:
            borrowed.invalidate()
        else:
            borrowed.close()

    def _borrow_connection(self) -> Connection[Any]:
        if self._borrowed is not None and _is_closed_by_server(_unwrap(self._borrowed)):
            self.give_back_connection()
        if self._borrowed is None:
            self._borrowed = pool_of(self._engine).connect(_CONNECTION_WAIT_SECONDS)
            _unwrap(self._borrowed).autocommit = True
        return _unwrap(self._borrowed)


def _unwrap(borrowed: PoolProxiedConnection) -> Connection[Any]:
    return cast("Connection[Any]", borrowed.dbapi_connection)


def _is_closed_by_server(conn: Connection[Any]) -> bool:
    """Return whether the server has closed an idle connection, without a round trip.

    PostgreSQL sends a message before it disconnects, so a readable socket is taken as closed.
    """
    if conn.closed:
        return True
    poll = select.poll()
    poll.register(conn.fileno(), select.POLLIN)
    return bool(poll.poll(0))

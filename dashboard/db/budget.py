"""A connection pool that stays within the dashboard's budget, and serves requests in order."""

import logging
import math
import sys
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from typing import Any, Final, NoReturn, cast

from flask import has_request_context, request
from psycopg import Connection
from sqlalchemy import Engine
from sqlalchemy.pool import ConnectionPoolEntry, PoolProxiedConnection, QueuePool
from sqlalchemy.util.queue import Empty

from fencepost.errors import DatabaseUnavailableError
from fencepost.store import connection_budget
from fencepost.store.connection_slots import ConnectionSlots
from fencepost.store.connections import translate_database_errors

# Log only the pool's warnings and errors, as SQLAlchemy does for its own pool classes.
logging.getLogger(f"{__name__}.BudgetedPool").setLevel(logging.WARNING)

IS_PAGE_REQUEST_ENVIRON_KEY: Final = "fencepost.is_page"
_SLOTS_KEY: Final = "fencepost.slots"
_SHRINK_IDLE_POOL_AFTER_SECONDS: Final = 10.0
_ASK_AGAIN_AFTER_SECONDS: Final = 1.0


@dataclass(slots=True)
class PoolOpener:
    """Opens a pool's connections, and reads the database's limit unless it is known."""

    open_: Callable[[], Connection[Any]]
    limit: int | None

    def __call__(self) -> Connection[Any]:
        """Return a connection on which SQLAlchemy begins the transactions."""
        conn = self.open_()
        with ExitStack() as on_error, translate_database_errors():
            on_error.callback(conn.close)
            self.limit = self.limit or connection_budget.read_connection_limit(conn)
            on_error.pop_all()
        conn.autocommit = False
        # Prepare no page's statements: their best plans depend on the tenant and the period.
        if conn.prepare_threshold is not None:  # None tells the fast path that there is a pooler
            conn.prepare_threshold = sys.maxsize
        return conn


class BudgetedPool(QueuePool):
    """Reserves a quarter of its connections for publishing and health probes."""

    def __init__(self, creator: PoolOpener, **options: Any) -> None:  # noqa: ANN401
        super().__init__(cast("Any", creator), **options)
        self._opener: Final = creator
        self._slots: Final = ConnectionSlots(1)
        self._page_slots: Final = ConnectionSlots(1)
        self._last_concurrent_use_at = self._refused_at = -math.inf

    @property
    def capacity(self) -> int:
        """How many connections it may open."""
        return min(self.size(), connection_budget.dashboard_budget(self._opener.limit or 0))

    @property
    def is_awaited(self) -> bool:
        """Whether a request waits because all connections are in use."""
        return self._slots.is_awaited

    def close_spare_connections(self) -> None:
        """Close all idle connections but one, unless several were in use a moment ago."""
        calm_since = time.monotonic() - _SHRINK_IDLE_POOL_AFTER_SECONDS
        with suppress(Empty):
            while self.checkedin() > 1 and self._last_concurrent_use_at < calm_since:
                self._pool.get(block=False).close()
                self._dec_overflow()

    def connect(self, timeout: float | None = None) -> PoolProxiedConnection:
        """Return a connection, or raise DatabaseUnavailableError if none comes free in time."""
        if self.checkedout():
            self._last_concurrent_use_at = time.monotonic()
        deadline = time.monotonic() + (timeout or self.timeout())
        while True:
            try:
                return self._connect_in_turn(deadline)
            except DatabaseUnavailableError as error:
                if not connection_budget.is_limit_reached(error) or time.monotonic() > deadline:
                    raise
            self._refused_at = time.monotonic()
            if not self.checkedout():
                threading.Event().wait(_ASK_AGAIN_AFTER_SECONDS / 4)

    def _connect_in_turn(self, deadline: float) -> PoolProxiedConnection:
        self._resize_slots()
        with ExitStack() as slots:
            if has_request_context() and IS_PAGE_REQUEST_ENVIRON_KEY in request.environ:
                slots.enter_context(self._page_slots.hold(deadline - time.monotonic()))
            slots.enter_context(self._slots.hold(deadline - time.monotonic()))
            conn = super().connect()
            cast("dict[str, object]", conn.record_info)[_SLOTS_KEY] = slots.pop_all()
        self._resize_slots()  # the first connection has read the limit
        return conn

    def _resize_slots(self) -> None:
        """After a refusal, requests take turns with the connections that are open."""
        capacity = self.capacity
        is_full = time.monotonic() < self._refused_at + _ASK_AGAIN_AFTER_SECONDS
        opened = max(1, self.checkedin() + self.checkedout())
        self._slots.resize(min(capacity, opened) if is_full else capacity)
        self._page_slots.resize(max(1, capacity - max(1, capacity // 4)))

    def _do_return_conn(self, record: ConnectionPoolEntry) -> None:
        """Free the slots only once the connection is back, or the next request would open one."""
        with cast("ExitStack", (record.record_info or {}).pop(_SLOTS_KEY, ExitStack())):
            super()._do_return_conn(record)


def pool_of(engine: Engine) -> BudgetedPool:
    """Return an engine's current pool."""
    return cast("BudgetedPool", engine.pool)


def run_spare_connection_reaper(engine: Engine) -> NoReturn:
    """Close an engine's spare connections every second. Run this in a daemon thread."""
    while True:
        threading.Event().wait(1)
        pool_of(engine).close_spare_connections()

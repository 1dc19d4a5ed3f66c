"""A connection pool for each node of a fleet, and which one ``db.session`` uses."""

import logging
import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final, cast
from weakref import WeakSet

import psycopg
from flask import current_app, g, has_request_context, request
from flask_sqlalchemy.session import Session
from psycopg import Connection
from sqlalchemy import Engine, event
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.pool import ConnectionPoolEntry

from fencepost.dashboard.db.budget import BudgetedPool, pool_of
from fencepost.errors import DatabaseUnavailableError, FencepostError
from fencepost.store.connections import translate_database_errors
from fencepost.store.deadlines import abort_connection, deadline
from fencepost.store.fleet import Fleet, Node, read_fleet

log = logging.getLogger(__name__)

# The request's node is kept in the WSGI environment, which lasts through a streamed response.
NODE_ENVIRON_KEY: Final = "fencepost.node"
FLEET_ENVIRON_KEY: Final = "fencepost.fleet"
DATABASE_ERRORS: Final = (FencepostError, psycopg.Error, SQLAlchemyError)
HEALTH_CHECK_TIMEOUT_SECONDS: Final = 4.0
"""A node that does not respond to a health check for this long counts as away (unreachable)."""
_HEALTH_CHECK_INTERVAL_SECONDS: Final = 0.5
_FLEET_RECHECK_SECONDS: Final = 5.0  # how often to check whether a single database joined a fleet
_MAX_CACHED_TENANT_NODES: Final = 100_000

ConnectionFactory = Callable[[], Connection[Any]]


class DatabaseOutageError(DatabaseUnavailableError):
    """The database failed, as opposed to being slow or busy."""

    def __init__(self, message: str = "The database cannot be reached right now.") -> None:
        super().__init__(message)


@dataclass(frozen=True, eq=False, slots=True)
class TemporaryNodeSwitch:
    """Marks a block that runs on a node other than the request's own, with its own session."""

    node: Node


CURRENT_NODE_SWITCH: Final[ContextVar[TemporaryNodeSwitch | None]] = ContextVar(
    "visit", default=None
)


class NodeConnectionPool:
    """A node's connection pool, and a background thread that checks the node's health.

    A frozen server enforces no statement timeout. So when a check gets no response, all sockets are
    shut down, which frees the threads that wait on them.
    """

    def __init__(self, node: Node, pools: FleetConnectionPools, urls: list[str]) -> None:
        self.node: Final = node
        self.url = urls[-1]
        self.engine: Final = pools.new_engine(self.connect)
        self.is_away = False
        self._pools: Final = pools
        self._urls: Final = urls
        self._lock: Final = threading.Lock()
        self._conns: Final[WeakSet[Connection[Any]]] = WeakSet()
        self._wake: Final = threading.Event()
        self._is_closed = False
        event.listen(self.engine, "checkin", self._close_conn_if_pool_closed)  # codespell:ignore
        threading.Thread(
            target=self._run_health_checks, name=f"node {node.name}", daemon=True
        ).start()

    def connect(self) -> Connection[Any]:
        """Open an autocommit connection. Fails immediately while the node is away."""
        if self.is_away:
            raise DatabaseOutageError
        try:
            with translate_database_errors():
                return self._open_verified_connection()
        except DatabaseUnavailableError as error:
            raise DatabaseOutageError(str(error)) from error

    def mark_unreachable(self, error: object) -> None:
        """Mark the node as away, so that requests skip it until a health check succeeds."""
        if not self.is_away:
            self.is_away = True
            log.warning("node.away node=%s error=%r", self.node.name, " ".join(str(error).split()))
            self._wake.set()

    def close(self) -> None:
        """Stop the checks and close the connections, each once it is idle."""
        self._is_closed = True
        self._wake.set()
        self.engine.dispose()

    def _close_conn_if_pool_closed(self, _conn: object, entry: ConnectionPoolEntry) -> None:
        if self._is_closed:
            entry.close()

    def _open_verified_connection(self) -> Connection[Any]:
        for url in self._urls:
            conn = self._pools.connect(url)
            with self._lock:
                self._conns.add(conn)
            try:
                if self._is_expected_node(read_fleet(conn)):
                    self.url = url
                    return conn
            except BaseException:
                conn.close()
                raise
            conn.close()
        raise DatabaseUnavailableError("The database is not a node of this fleet.")

    def _is_expected_node(self, reported_fleet: Fleet) -> bool:
        """Return whether the database that reported ``reported_fleet`` is still this pool's node.

        A database that reports no fleet still counts as the owner, but not as any other node.
        """
        return (
            reported_fleet.connected_node.id == self.node.id
            if reported_fleet
            else self.node.is_owner
        )

    def _run_health_checks(self) -> None:
        conn = None
        while not self._is_closed:
            self._wake.clear()
            try:
                with deadline(HEALTH_CHECK_TIMEOUT_SECONDS, self._abort_connections):
                    conn = conn or self._open_verified_connection()
                    self._check_health(conn)
            except Exception as error:  # noqa: BLE001  # the health check thread must survive
                self.mark_unreachable(error)
                if conn:
                    conn.close()
                conn = None
            self._wake.wait(_HEALTH_CHECK_INTERVAL_SECONDS)
        if conn is not None:
            conn.close()

    def _check_health(self, conn: Connection[Any]) -> None:
        read_at = time.monotonic()
        # A statement timeout, such as behind a migration's lock, still proves that the node is up.
        with suppress(psycopg.errors.QueryCanceled):
            reported_fleet = read_fleet(conn)
            if not self._is_expected_node(reported_fleet):
                raise DatabaseUnavailableError("it has left the fleet")
            if self.node.is_owner:
                self._pools.apply_node_list(reported_fleet, read_at)
        if self.is_away:
            self.is_away = False
            log.info("node.back node=%s", self.node.name)

    def _abort_connections(self) -> None:
        self.mark_unreachable(f"no answer in {HEALTH_CHECK_TIMEOUT_SECONDS:g} s")
        with self._lock:
            conns = list(self._conns)
        for conn in conns:
            abort_connection(conn)


class FleetConnectionPools:
    """This process's view of the fleet, with a pool per node. A single database uses ``entry``.

    Attributes:
        known: the cached list of nodes.
        homes: the node that last accepted each tenant's events. It may be out of date.

    The list of nodes first comes from ``url``, so that database must answer once at the start.
    """

    def __init__(
        self,
        entry: Engine,
        url: str,
        *,
        connect: Callable[[str], Connection[Any]],
        new_engine: Callable[[ConnectionFactory], Engine],
    ) -> None:
        self.connect: Final = connect
        self.new_engine: Final = new_engine
        self.known = Fleet()
        self.homes: Final[dict[str, Node]] = {}
        self._entry_engine: Final = entry
        self._url: Final = url
        self._lock: Final = threading.Lock()
        self._pools: dict[Node, NodeConnectionPool] = {}
        self._read_at = -math.inf
        self._is_closed = False

    def fleet(self, *, recheck_seconds: float = _FLEET_RECHECK_SECONDS) -> Fleet:
        """Return the nodes. Check every few seconds whether a single database joined a fleet."""
        if not self.known and time.monotonic() - self._read_at > recheck_seconds:
            # Set the time before reading, so that other threads do not also read the node list.
            # Until it has been read once, let them: they have no list to use meanwhile.
            if self._read_at > -math.inf:
                self._read_at = time.monotonic()
            self.reread_node_list()
        return self.known

    def reread_node_list(self) -> None:
        """Read the node list from the database now. If that fails, keep the previous list."""
        node = self.first_reachable_node()
        read_at = time.monotonic()
        with suppress(*DATABASE_ERRORS):
            with self.borrow_connection(node) as conn:
                nodes = read_fleet(conn)
            if nodes or node is None or node.is_owner:
                self.apply_node_list(nodes, read_at, is_from_entry=node is None)

    def apply_node_list(self, nodes: Fleet, read_at: float, *, is_from_entry: bool = False) -> None:
        """Open and close pools to match a list of nodes, unless a more recent list is known."""
        with self._lock:
            is_outdated = read_at < self._read_at and (self.known or not nodes)
            if self._is_closed or is_outdated:
                return
            self._read_at = read_at
            old_pools = self._pools
            if nodes == self.known:
                return
            # For the node that FENCEPOST_DATABASE_URL leads to, try that URL first: it may go
            # through a connection pooler.
            entry_urls = {nodes.connected_node: [self._url]} if is_from_entry and nodes else {}
            self._pools = {
                node: old_pools.get(node)
                or NodeConnectionPool(node, self, [*entry_urls.get(node, ()), node.url(self._url)])
                for node in nodes
            }
            self.known = nodes
            self.homes.clear()
        for node in old_pools.keys() - set(nodes):
            old_pools[node].close()
        if is_from_entry:
            self._entry_engine.dispose()
        log.info("fleet.changed nodes=%s", ",".join(node.name for node in nodes) or "-")

    def pool_for_node(self, node: Node) -> NodeConnectionPool:
        """Return a node's pool, or raise DatabaseOutageError if it has just left the fleet."""
        if (pool := self._pools.get(node)) is None:
            raise DatabaseOutageError
        return pool

    def engine_for_node(self, node: Node | None) -> Engine:
        """Return a node's engine, or ``entry`` for None or for the owner of a dissolved fleet."""
        if node is None or (node.is_owner and not self.known):
            return self._entry_engine
        return self.pool_for_node(node).engine

    @property
    def first_pool(self) -> BudgetedPool:
        """The pool of the single database, or of the node that requests reach first."""
        return pool_of(self.engine_for_node(self.first_reachable_node()))

    @contextmanager
    def borrow_connection(self, node: Node | None) -> Iterator[Connection[Any]]:
        """Yield a pooled connection that is not bound to a tenant, and roll back afterwards."""
        with self.engine_for_node(node).connect() as pooled:
            conn = cast("Connection[Any]", pooled.connection.driver_connection)
            try:
                yield conn
            finally:
                if conn.closed:
                    pooled.invalidate()

    def first_reachable_node(self) -> Node | None:
        """Return the owner, or while that is away another node. None on a single database."""
        nodes = self.known
        fallback = nodes.owner if nodes else None
        return next((node for node in nodes if not self.is_node_unreachable(node)), fallback)

    def first_reachable_node_url(self) -> str:
        """Return a connection string for ``first_reachable_node``."""
        self.fleet()
        node = self.first_reachable_node()
        return self._url if node is None else self.pool_for_node(node).url

    def is_node_unreachable(self, node: Node) -> bool:
        """Return whether a node failed its last health check, or has failed a request since."""
        pool = self._pools.get(node)
        return pool.is_away if pool else not node.is_owner

    def mark_node_unreachable(self, node: Node, error: BaseException) -> None:
        """Mark a node as away, so that requests skip it until it responds again."""
        if pool := self._pools.get(node):
            pool.mark_unreachable(error)

    def remember_tenant_node(self, tenant: str, node: Node) -> None:
        """Remember which node accepted a tenant's events, for the fast path to route by."""
        if len(self.homes) >= _MAX_CACHED_TENANT_NODES:
            self.homes.clear()
        self.homes[tenant] = node

    def run_spare_connection_reaper(self) -> None:
        """Close spare connections every second until ``dispose``. Run this in its own thread."""
        while not self._is_closed:
            threading.Event().wait(1)
            for engine in (self._entry_engine, *(pool.engine for pool in self._pools.values())):
                pool_of(engine).close_spare_connections()

    def dispose(self) -> None:
        """Stop checking on the nodes, and close their connections."""
        with self._lock:
            self._is_closed = True
        for pool in self._pools.values():
            pool.close()


def connection_pools() -> FleetConnectionPools:
    """Return the current application's pools."""
    return cast("FleetConnectionPools", current_app.extensions["fencepost_pools"])


def current_fleet() -> Fleet:
    """Return the nodes, which stay the same throughout a request. A single database has none."""
    if not has_request_context():
        return connection_pools().fleet()
    if FLEET_ENVIRON_KEY not in request.environ:
        request.environ[FLEET_ENVIRON_KEY] = connection_pools().fleet()
    return cast("Fleet", request.environ[FLEET_ENVIRON_KEY])


def refresh_fleet() -> Fleet:
    """Reread the node list for this request, after it came across an unknown node."""
    connection_pools().reread_node_list()
    request.environ[FLEET_ENVIRON_KEY] = connection_pools().known
    if request.environ.get(NODE_ENVIRON_KEY) is None:
        request.environ.pop(NODE_ENVIRON_KEY, None)
    return current_fleet()


def current_node() -> Node | None:
    """Return the node that ``db.session`` uses, or None on a single database."""
    if (scope := CURRENT_NODE_SWITCH.get()) is not None:
        return scope.node
    if not has_request_context():
        return None
    if NODE_ENVIRON_KEY not in request.environ:
        node = connection_pools().first_reachable_node() if current_fleet() else None
        request.environ[NODE_ENVIRON_KEY] = node
    return cast("Node | None", request.environ[NODE_ENVIRON_KEY])


def orm_session_scope_key() -> object:
    """Return the key of the current session: one per request, and one per block on another node."""
    return CURRENT_NODE_SWITCH.get() or id(g._get_current_object())  # noqa: SLF001


class NodeRoutingOrmSession(Session):
    """Sends statements to the current node."""

    def get_bind(self, *args: Any, **options: Any) -> Any:  # noqa: ANN401 - as in SQLAlchemy
        """Return the current node's engine, unless the caller passes ``bind``."""
        if options.get("bind") is None and (node := current_node()) is not None:
            return connection_pools().engine_for_node(node)
        return super().get_bind(*args, **options)

    def close(self) -> None:
        """Release the connections, ignoring errors: a dead connection has nothing to roll back."""
        with suppress(SQLAlchemyError):
            super().close()

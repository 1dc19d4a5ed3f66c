"""A relay's connections to its source and to other nodes, which a watchdog can abort."""

import math
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import ExitStack, contextmanager
from typing import Any, Final

import psycopg
from psycopg import Connection

from fencepost.errors import FencepostError
from fencepost.store.connection_slots import ConnectionSlots
from fencepost.store.deadlines import abort_connection, run_in_thread
from fencepost.store.fleet import Node
from fencepost.store.sending.refused_rows import first_line_of_error
from fencepost.worker.loop import ERRORS_NEEDING_RECONNECT

MAX_CONNECTIONS_PER_NODE: Final = 3
_PROBE_TIMEOUT_SECONDS: Final = 10.0
_FIRST_CONNECT_TIMEOUT_SECONDS: Final = 1.0
_RECONNECT_DELAY_SECONDS: Final = 1.0


class AbortableConnection:
    """A database connection that one thread uses, and that any thread may shut down."""

    def __init__(self, conn: Connection[Any], *, clock: Callable[[], float]) -> None:
        self.conn = conn
        self.was_cut = False
        self.used_at = -math.inf  # when the last work on it began
        self._clock = clock
        self._deadline: float | None = None

    @contextmanager
    def use_with_deadline(self, seconds: float) -> Iterator[Connection[Any]]:
        """Yield the connection for work that must end within ``seconds``."""
        self.used_at = self._clock()
        self._deadline = self.used_at + seconds
        try:
            yield self.conn
        finally:
            self._deadline = None

    def abort_if_past_deadline(self) -> None:
        """Shut down the socket if the work in progress has passed its deadline."""
        deadline = self._deadline
        if deadline is not None and self._clock() > deadline:
            self.abort()

    def abort(self) -> None:
        """Shut down the socket, so that a call that is waiting for the server fails."""
        self.was_cut = True
        abort_connection(self.conn)

    def close(self) -> None:
        """Close the connection."""
        self.conn.close()


class NodePool:
    """The connections to one node, which a worker's relays share. They close with the last user."""

    def __init__(self) -> None:
        self.slots = ConnectionSlots(MAX_CONNECTIONS_PER_NODE)
        self.is_working = False
        self._users: set[NodeLink] = set()
        self._idle: list[AbortableConnection] = []
        self._lock = threading.Lock()

    def join(self, user: NodeLink) -> None:
        """Keep connections open for this user."""
        with self._lock:
            self._users.add(user)

    def leave(self, user: NodeLink) -> None:
        """Undo ``join``."""
        with self._lock:
            self._users.discard(user)
            if not self._users:
                self._close_idle()

    def take_idle(self) -> AbortableConnection | None:
        """Return an open connection, if one is idle. The caller must hold a slot."""
        with self._lock:
            return self._idle.pop() if self._idle else None

    def put_back(self, link: AbortableConnection) -> None:
        """Take a connection back. If it is broken, the idle ones probably are too."""
        with self._lock:
            self._idle.append(link)
            self.is_working = True
            if link.was_cut or link.conn.closed or not self._users:
                self._close_idle()

    def _close_idle(self) -> None:
        self.is_working = False
        while self._idle:
            self._idle.pop().close()


class NodeLink:
    """One relay's use of a node's pool."""

    def __init__(self, pool: NodePool, open_: Callable[[], AbortableConnection]) -> None:
        self.pool = pool
        self.borrowed: AbortableConnection | None = None
        self._open = open_
        pool.join(self)

    @contextmanager
    def use_with_deadline(self, seconds: float) -> Iterator[Connection[Any]]:
        """Yield a connection for work that must end within ``seconds``. Raises psycopg's errors."""
        with ExitStack() as stack:
            try:
                stack.enter_context(self.pool.slots.hold(seconds))
                link = self.pool.take_idle() or self._open()
            except FencepostError as error:
                raise psycopg.OperationalError(str(error)) from error
            self.borrowed = link
            try:
                with link.use_with_deadline(seconds) as conn:
                    yield conn
            except ERRORS_NEEDING_RECONNECT:
                link.conn.close()
                raise
            finally:
                self.borrowed = None
                self.pool.put_back(link)

    def probe(self) -> str | None:
        """Connect, and return why that failed, or None."""
        try:
            with self.use_with_deadline(_PROBE_TIMEOUT_SECONDS) as conn:
                conn.execute("SELECT")
        except psycopg.Error as error:
            return first_line_of_error(error)
        except Exception as error:  # noqa: BLE001 - one node must not stop the relay
            return type(error).__name__
        return None

    def close(self) -> None:
        """Leave the pool, and end a probe that waits for an answer."""
        if link := self.borrowed:
            link.abort()
        self.pool.leave(self)


class NodeConnections:
    """One relay's links to the other nodes of a fleet. An unreachable node delays no other node.

    Args:
        pools: the pools that it shares with other relays, by node.

    Attributes:
        away: the error of each unreachable node, by name, until it is connected again.
    """

    def __init__(
        self,
        open_: Callable[[Node], Connection[Any]],
        *,
        clock: Callable[[], float],
        pools: dict[str, NodePool],
    ) -> None:
        self.away: dict[str, str] = {}
        self._connect_to_node = open_
        self._clock = clock
        self._pools = pools
        self._links: dict[str, NodeLink] = {}
        self._probes: dict[str, Future[str | None]] = {}
        self._failed_at: dict[str, float] = {}

    def get_or_connect(self, node: Node) -> NodeLink | None:
        """Return the link to a node, or None while the node is unreachable.

        Only the first attempt to connect is waited for. Retries run in the background.
        """
        name = node.name
        if name not in self._links:
            if self._clock() < self._failed_at.get(name, -math.inf) + _RECONNECT_DELAY_SECONDS:
                return None
            self._add_link(node)
        if probe := self._probes.get(name):
            wait([probe], 0 if name in self.away else _FIRST_CONNECT_TIMEOUT_SECONDS)
            if not probe.done():
                self.away.setdefault(name, "it does not answer")
                return None
            if (problem := self._probes.pop(name).result()) is not None:
                self.mark_node_unreachable(name, problem)
                return None
            self.away.pop(name, None)
        return self._links[name]

    def mark_node_unreachable(self, name: str, reason: str) -> None:
        """Mark a node as unreachable for this relay, and close the link to it."""
        self.away[name] = reason
        self._failed_at[name] = self._clock()
        self._probes.pop(name, None)
        if link := self._links.pop(name, None):
            link.close()

    def forget_nodes_except(self, names: set[str]) -> None:
        """Forget the nodes that have left the fleet."""
        for name in (self._links.keys() | self.away.keys()) - names:
            self.mark_node_unreachable(name, "")
            del self.away[name]
            del self._failed_at[name]

    def list_open_connections(self) -> list[AbortableConnection]:
        """Return the connections that this relay is using. Any thread may call this."""
        return list(filter(None, [link.borrowed for link in self._links.copy().values()]))

    def close(self) -> None:
        """Close all links to nodes, including those that are still connecting."""
        self.forget_nodes_except(set())

    def _add_link(self, node: Node) -> None:
        pool = self._pools.setdefault(node.name, NodePool())
        link = NodeLink(
            pool, lambda: AbortableConnection(self._connect_to_node(node), clock=self._clock)
        )
        self._links[node.name] = link
        if node.name in self.away or not pool.is_working:
            self._probes[node.name] = run_in_thread(link.probe, name="relay to a node")

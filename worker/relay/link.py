"""Database connections that another thread can shut down.

A statement timeout is enforced by the server, so it cannot end the wait for a frozen server.
"""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager, suppress
from typing import Any, Final

from psycopg import Connection

from fencepost.errors import DatabaseUnavailableError, FencepostError
from fencepost.store.fleet import Node

_FIRST_CONNECT_TIMEOUT_SECONDS: Final = 1.0
_RECONNECT_DELAY_SECONDS: Final = 1.0


class AbortableConnection:
    """A database connection that one thread uses, and that any thread may shut down."""

    def __init__(self, conn: Connection[Any], *, clock: Callable[[], float]) -> None:
        self.conn = conn
        self.was_cut = False
        self._clock = clock
        self._socket = socket.socket(fileno=os.dup(conn.fileno()))
        self._lock = threading.Lock()
        self._deadline: float | None = None

    @contextmanager
    def use_with_deadline(self, seconds: float) -> Iterator[Connection[Any]]:
        """Yield the connection for work that must end within ``seconds``."""
        self._deadline = self._clock() + seconds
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
        with self._lock, suppress(OSError):
            self.was_cut = True
            self._socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Close the connection."""
        self.conn.close()
        with self._lock:
            self._socket.close()


class NodeConnections:
    """Connections to the other nodes of a fleet. An unreachable node delays no other node.

    Attributes:
        away: the error of each unreachable node, by name, until it is connected again.
    """

    def __init__(
        self, open_: Callable[[Node], Connection[Any]], *, clock: Callable[[], float]
    ) -> None:
        self.away: dict[str, str] = {}
        self._connect_to_node = open_
        self._clock = clock
        self._connections: dict[str, AbortableConnection] = {}
        self._pending_connections: dict[str, Future[Connection[Any]]] = {}
        self._failed_at: dict[str, float] = {}

    def get_or_connect(self, node: Node) -> AbortableConnection | None:
        """Return the connection to a node, or None while the node is unreachable.

        Only the first attempt to connect is waited for. Retries run in the background.
        """
        name = node.name
        if name in self._connections:
            return self._connections[name]
        if name not in self._pending_connections:
            if (
                name in self.away
                and self._clock() < self._failed_at[name] + _RECONNECT_DELAY_SECONDS
            ):
                return None
            self._pending_connections[name] = self._connect_in_background(node)
        timeout = 0 if name in self.away else _FIRST_CONNECT_TIMEOUT_SECONDS
        wait([self._pending_connections[name]], timeout)
        if not self._pending_connections[name].done():
            self.away.setdefault(name, "it does not answer")
            return None
        try:
            self._connections[name] = AbortableConnection(
                self._pending_connections.pop(name).result(), clock=self._clock
            )
        except FencepostError as error:
            self.mark_node_unreachable(name, str(error))
            return None
        self.away.pop(name, None)
        return self._connections[name]

    def mark_node_unreachable(self, name: str, reason: str) -> None:
        """Mark a node as unreachable, and close the connection to it."""
        self.away[name] = reason
        self._failed_at[name] = self._clock()
        if link := self._connections.pop(name, None):
            link.close()

    def forget_nodes_except(self, names: set[str]) -> None:
        """Forget the nodes that have left the fleet."""
        for name in (self._connections.keys() | self.away.keys()) - names:
            self.mark_node_unreachable(name, "")
            del self.away[name]

    def list_open_connections(self) -> list[AbortableConnection]:
        """Return the open connections to nodes."""
        return list(self._connections.values())

    def close(self) -> None:
        """Close all connections to nodes, including those that are still being opened."""
        self.forget_nodes_except(set())
        while self._pending_connections:
            self._pending_connections.popitem()[1].add_done_callback(_close_connection_from_future)

    def _connect_in_background(self, node: Node) -> Future[Connection[Any]]:
        future: Future[Connection[Any]] = Future()

        def connect_and_set_result() -> None:
            try:
                future.set_result(self._connect_to_node(node))
            except FencepostError as error:
                future.set_exception(error)
            except Exception as error:  # noqa: BLE001 - the future must always complete
                future.set_exception(DatabaseUnavailableError(type(error).__name__))

        threading.Thread(
            target=connect_and_set_result, name=f"relay to {node.name}", daemon=True
        ).start()
        return future


def _close_connection_from_future(future: Future[Connection[Any]]) -> None:
    if future.exception() is None:
        future.result().close()

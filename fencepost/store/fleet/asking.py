"""Asking the nodes of a fleet, of which any may be down or frozen."""

from collections.abc import Callable, Iterable
from concurrent.futures import wait
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from typing import Any, Final

import psycopg
from psycopg import Connection

from fencepost.errors import ConflictError, FencepostError
from fencepost.store.connections import STATEMENT_TIMEOUT
from fencepost.store.deadlines import abort_connection, deadline, run_in_thread
from fencepost.store.fleet import Node, read_fleet

NODE_DEADLINE_SECONDS: Final = STATEMENT_TIMEOUT.total_seconds() + 5
"""A server that runs has answered or cancelled a statement by then."""


def node_deadline(conn: Connection[Any], *, plus: float = 0) -> AbstractContextManager[None]:
    """Abort the connection if a few short statements, and a wait of ``plus`` seconds, do not end.

    Work that grows with the data, such as a move or a key rotation, must not run under this.
    """
    return deadline(NODE_DEADLINE_SECONDS + plus, partial(abort_connection, conn))


def ask_each_node[T](
    nodes: Iterable[Node], ask: Callable[[Node], T], *, seconds: float | None = None
) -> tuple[dict[str, T], dict[str, str]]:
    """Ask all nodes at once. Return their answers, and why the others gave none, both by name.

    ``ask`` uses its connections under ``node_deadline``. Pass ``seconds`` to stop waiting sooner.
    """
    futures = {node.name: run_in_thread(partial(ask, node)) for node in nodes}
    wait(futures.values(), seconds)
    answers = {}
    away = {}
    for name, future in futures.items():
        try:
            answers[name] = future.result(timeout=0)
        except TimeoutError:
            away[name] = "it does not answer"
        except (FencepostError, psycopg.Error) as error:
            away[name] = " ".join(str(error).split())
    return answers, away


def connect_to_nodes(
    nodes: Iterable[Node],
    here: Connection[Any],
    connect: Callable[[Node], Connection[Any]],
    stack: ExitStack,
    *,
    is_producer: bool = False,
) -> tuple[dict[str, Connection[Any]], dict[str, str]]:
    """Return connections and errors as ``ask_each_node`` does. ``stack`` closes the new ones.

    Each database is checked to be the expected node, unless ``is_producer``: the producer role may
    not read the list of nodes.
    """

    def connect_and_verify(node: Node) -> Connection[Any]:
        if node.is_here:
            return here
        conn = connect(node)
        stack.callback(conn.close)
        if is_producer:
            return conn
        with node_deadline(conn):
            fleet = read_fleet(conn)
        if not fleet or fleet.connected_node.id != node.id:
            raise ConflictError(f"the database at {node.address} is not this node")
        return conn

    return ask_each_node(nodes, connect_and_verify)

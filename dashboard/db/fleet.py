"""Running a request's queries on the nodes of a fleet.

A request's own node is the owner, which has the configuration and takes edits, or any other while
that is away. Inside ``each`` and ``on``, ``connection()``, ``transaction()`` and ``db.session`` use
another node. On a single database, all of this just runs the given code.
"""

from __future__ import annotations

import contextvars
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from typing import Final, TypeVar, cast
from uuid import UUID

from flask import Response, request

from fencepost.dashboard.db.database import (
    TENANT_NODES,
    OwnerAwayError,
    connection,
    errors_as_ours,
    explained,
    node_away,
    read_tenant_nodes,
    sees_nodes,
)
from fencepost.dashboard.db.models import db
from fencepost.dashboard.db.pools import (
    MAIN,
    VISIT,
    OutageError,
    Visit,
    current_fleet,
    current_node,
    pools,
)
from fencepost.errors import DatabaseUnavailableError, NodeAwayError, SchemaError
from fencepost.events import EVERY_TENANT
from fencepost.shapes import NODES_AWAY, NOT_IN_FORCE
from fencepost.store.fleet import Fleet, Node, edits
from fencepost.subscriptions.conventions import Conventions

T = TypeVar("T")

_AWAY: Final = "fencepost.away"
_CHOSEN: Final = "fencepost.node_is_chosen"
_NOT_IN_FORCE: Final = "fencepost.not_in_force"
_SEAT: Final = "fencepost.seat"
_SLOT_SECONDS: Final = 5.0


def fleet() -> Fleet:
    """Return all nodes. It is false on a single database."""
    return current_fleet()


def nodes(tenant: str | None = None) -> Sequence[Node]:
    """Return the nodes that may have rows for this request, with a tenant's own node first."""
    if TENANT_NODES in request.environ:
        return cast("Sequence[Node]", request.environ[TENANT_NODES])
    if tenant and tenant != EVERY_TENANT and fleet():
        return read_tenant_nodes(tenant)
    return fleet().nodes


def each(work: Callable[[], T], among: Sequence[Node] | None = None) -> list[T]:
    """Return what ``work`` returns on each of ``nodes()`` that answers, in their order.

    It runs on them at the same time, so it must not change what it shares. What it writes needs its
    own ``transaction()``. Raises NodeAwayError if no node answers.
    """
    among = nodes() if among is None else among
    if not among:
        return [work()]
    results = _run_on_reachable(work, among)
    absent = [node for node in among if node not in results]
    note_missing(*absent)
    if not results:
        raise node_away(*(node.name for node in absent))
    return [results[node] for node in among if node in results]


def _run_on_reachable(work: Callable[[], T], among: Sequence[Node]) -> dict[Node, T]:
    """Run ``work`` on the request's own node in this thread, and on the others in theirs."""
    own = current_node()
    reachable = [node for node in among if node == own or not pools().is_away(node)]
    started = {node: _start(node, work) for node in reachable if node != own}
    results: dict[Node, T] = {}
    for node in sorted(reachable, key=lambda node: node != own):
        with suppress(NodeAwayError), _watching(node):
            results[node] = work() if node == own else started[node].result()
    return results


@contextmanager
def on(node: Node | None) -> Iterator[None]:
    """Run a block on one node. Raises NodeAwayError."""
    if node is None:
        yield
    elif node == current_node():
        with _watching(node):
            yield
    elif pools().is_away(node):
        raise node_away(node.name)
    else:
        with _watching(node), _visit(node):
            yield


def use(node: Node | None) -> None:
    """Make a node the request's own, for the rest of the request."""
    if node is None:
        return
    if node != current_node():
        if pools().is_away(node):
            raise node_away(node.name)
        db.session.close()
        if not node.is_owner:
            _take_node_slot(node)
    request.environ.update({MAIN: node, _CHOSEN: True})


def _take_node_slot(node: Node) -> None:
    """Leave half of a copy's pool to requests that hold the owner, which this one may wait for."""
    release_node_slot()
    seats = pools().of(node).seats
    if not seats.acquire(timeout=_SLOT_SECONDS):
        raise DatabaseUnavailableError("Timed out waiting for a database connection.")
    request.environ[_SEAT] = seats


def release_node_slot(_error: BaseException | None = None) -> None:
    """Release this request's place on the node that it chose with ``use``."""
    if seats := request.environ.pop(_SEAT, None):
        seats.release()


def failing_over(work: Callable[[], T], *, may_repeat: bool = True) -> T:
    """Run ``work``, and again on another node if the request's own fails. Raises NodeAwayError."""
    for _ in fleet().nodes[1:] if may_repeat else ():
        node = current_node()
        try:
            with on(node):
                return work()
        except NodeAwayError:
            if MAIN in request.environ or current_node() == node:
                raise
    with on(current_node()):
        return work()


# Nodes that are away


def missing() -> set[str]:
    """Return the set that collects the names of the nodes that this request's answer lacks."""
    return cast("set[str]", request.environ.setdefault(_AWAY, set()))


def note_missing(*absent: Node) -> None:
    """Record that this request's answer lacks what these nodes have."""
    missing().update(node.name for node in absent)


def away() -> list[str]:
    """Return the names of the nodes that this request's answer lacks."""
    return sorted(request.environ.get(_AWAY, ()))


def unreachable() -> list[str]:
    """Return ``away()``, and any other of ``nodes()`` that is known to be away."""
    return sorted({*away(), *(node.name for node in nodes() if pools().is_away(node))})


def disclose(conventions: Conventions, response: Response) -> Response:
    """Mark a response that lacks a node's data, or whose edit is not in force on one."""

    def mark(header: str, names: Sequence[str]) -> None:
        if sees_nodes():
            response.headers[header] = ", ".join(names)
        else:
            response.headers[conventions.header_for_customer(header)] = "*"

    if behind := request.environ.get(_NOT_IN_FORCE):
        mark(NOT_IN_FORCE, behind)
    if absent := away():
        mark(NODES_AWAY, absent)
        if "HX-Request" in request.headers:
            response.headers.setdefault("HX-Trigger", "live:nodes")
    return response


# Edits


def use_owner() -> None:
    """Make the owner the request's own node, or raise OwnerAwayError."""
    if known := fleet():
        if pools().is_away(known.owner):
            raise OwnerAwayError(known.owner.name)
        use(known.owner)


def note_not_in_force(names: Sequence[str]) -> None:
    """Record that this request's edit is not in force on these nodes."""
    request.environ[_NOT_IN_FORCE] = names


def require_current(id_: UUID, tenant: str | None) -> None:
    """Raise OwnerAwayError if the actor was looked up in a copy that lacks an edit of it."""
    node = current_node()
    if node and not node.is_owner and edits.is_access_held(connection(), str(id_), tenant or ""):
        raise OwnerAwayError(fleet().owner.name)


def _start(node: Node, work: Callable[[], T]) -> Future[T]:
    future: Future[T] = Future()

    def run() -> None:
        try:
            with _visit(node):
                result = work()
        except BaseException as error:  # noqa: BLE001 - raised in the request's thread
            future.set_exception(error)
        else:
            future.set_result(result)

    threading.Thread(target=contextvars.copy_context().run, args=(run,), daemon=True).start()
    return future


@contextmanager
def _visit(node: Node) -> Iterator[None]:
    token = VISIT.set(Visit(node))
    try:
        yield
    except Exception as error:
        if (found := explained(error)) is error or not isinstance(found, SchemaError):
            raise
        raise SchemaError(f"Node {node.name}: {found}" if sees_nodes() else str(found)) from error
    finally:
        db.session.remove()
        VISIT.reset(token)


@contextmanager
def _watching(node: Node) -> Iterator[None]:
    """Turn an outage into NodeAwayError. A slow query or a full pool is not the node's fault."""
    is_own = VISIT.get() is None and node == current_node()
    try:
        with errors_as_ours():
            yield
    except OutageError as error:
        if is_own and _CHOSEN in request.environ:  # perhaps within the block
            node = request.environ[MAIN]
        pools().note_away(node, error)
        if is_own:
            db.session().invalidate()
            if _CHOSEN not in request.environ:
                request.environ.pop(MAIN, None)
        raise node_away(node.name) from error

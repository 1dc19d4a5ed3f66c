"""Running a request's queries on the nodes of a fleet.

A request's own node is the owner, which has the configuration and takes edits. While the owner is
unreachable ("away"), it is any other node. In code that this module runs on a given node,
``current_request_connection()``, ``request_transaction()`` and ``db.session`` use that node. On a
single database, the code just runs there.
"""

import contextvars
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from functools import partial
from typing import Final, cast
from uuid import UUID

from flask import Response, request

from fencepost.dashboard.db.budget import pool_of
from fencepost.dashboard.db.database import (
    TENANT_NODES_ENVIRON_KEY,
    OwnerUnreachableError,
    current_request_connection,
    explain_missing_migration,
    may_see_node_names,
    node_unreachable_error,
    read_home_and_former_nodes,
    translating_db_errors,
)
from fencepost.dashboard.db.models import db
from fencepost.dashboard.db.pools import (
    CURRENT_NODE_SWITCH,
    NODE_ENVIRON_KEY,
    DatabaseOutageError,
    TemporaryNodeSwitch,
    connection_pools,
    current_fleet,
    current_node,
)
from fencepost.errors import NodeUnreachableError, SchemaError
from fencepost.events import TENANT_WILDCARD
from fencepost.shapes import NODES_AWAY, NOT_IN_FORCE
from fencepost.store.deadlines import run_in_thread
from fencepost.store.fleet import Node, edits
from fencepost.subscriptions.conventions import InstallationConventions

_OMITTED_NODES_ENVIRON_KEY: Final = "fencepost.away"
_NODE_IS_PINNED_ENVIRON_KEY: Final = "fencepost.node_is_chosen"
_EDIT_PENDING_NODES_KEY: Final = "fencepost.not_in_force"
_NODE_POOL_SLOT_ENVIRON_KEY: Final = "fencepost.seat"
_POOL_SLOT_TIMEOUT_SECONDS: Final = 5.0


def nodes_for_request(tenant: str | None = None) -> Sequence[Node]:
    """Return the nodes that may have rows for this request, with a tenant's own node first."""
    if TENANT_NODES_ENVIRON_KEY in request.environ:
        return cast("Sequence[Node]", request.environ[TENANT_NODES_ENVIRON_KEY])
    if tenant and tenant != TENANT_WILDCARD and current_fleet():
        return read_home_and_former_nodes(tenant)
    return current_fleet().nodes


def run_on_each_node[T](work: Callable[[], T], among: Sequence[Node] | None = None) -> list[T]:
    """Run ``work`` on each reachable node of ``among`` or of this request; list the results.

    The calls run concurrently, so ``work`` must not change shared state, and needs its own
    ``request_transaction()`` to write. Raises NodeUnreachableError if no node responds.
    """
    among = nodes_for_request() if among is None else among
    if not among:
        return [work()]
    results = _run_on_reachable_nodes(work, among)
    absent = [node.name for node in among if node not in results]
    mutable_omitted_node_names().update(absent)
    if not results:
        raise node_unreachable_error(*absent)
    return [results[node] for node in among if node in results]


def _run_on_reachable_nodes[T](work: Callable[[], T], among: Sequence[Node]) -> dict[Node, T]:
    """Run ``work`` on the request's own node in this thread, and on each other in a new thread."""
    own_node = current_node()
    reachable = [
        node
        for node in among
        if node == own_node or not connection_pools().is_node_unreachable(node)
    ]
    futures = {node: _start_thread_on_node(node, work) for node in reachable if node != own_node}
    results: dict[Node, T] = {}
    for node in sorted(reachable, key=lambda node: node != own_node):
        with suppress(NodeUnreachableError), _detecting_node_outage(node):
            results[node] = work() if node == own_node else futures[node].result()
    return results


@contextmanager
def using_node(node: Node | None) -> Iterator[None]:
    """Run a block on one node. Raises NodeUnreachableError."""
    if node is None:
        yield
    elif node == current_node():
        with _detecting_node_outage(node):
            yield
    elif connection_pools().is_node_unreachable(node):
        raise node_unreachable_error(node.name)
    else:
        with _detecting_node_outage(node), _using_other_node(node):
            yield


def pin_request_to_node(node: Node | None) -> None:
    """Send the rest of this request's queries to ``node``."""
    if node is None:
        return
    if node != current_node():
        if connection_pools().is_node_unreachable(node):
            raise node_unreachable_error(node.name)
        db.session.close()
        if not node.is_owner:
            _take_node_pool_slot(node)
    request.environ.update({NODE_ENVIRON_KEY: node, _NODE_IS_PINNED_ENVIRON_KEY: True})


def _take_node_pool_slot(node: Node) -> None:
    """Wait for a slot on a node other than the owner. The slots cover half of the node's pool.

    The other half is left to requests that hold a connection to the owner, since this request may
    have to wait for those requests.
    """
    release_node_pool_slot()
    slots = pool_of(connection_pools().pool_for_node(node).engine).seats
    slots.take(_POOL_SLOT_TIMEOUT_SECONDS)
    request.environ[_NODE_POOL_SLOT_ENVIRON_KEY] = slots


def release_node_pool_slot(_error: BaseException | None = None) -> None:
    """Release the slot that this request took on a node through ``pin_request_to_node``."""
    if slots := request.environ.pop(_NODE_POOL_SLOT_ENVIRON_KEY, None):
        slots.give_back()


def run_with_failover[T](work: Callable[[], T], *, may_repeat: bool = True) -> T:
    """Run ``work``, on another node if the request's node fails. Raises NodeUnreachableError."""
    spare_nodes = current_fleet().nodes[1:] if may_repeat else ()
    for _ in spare_nodes:
        node = current_node()
        try:
            with using_node(node):
                return work()
        except NodeUnreachableError:
            if NODE_ENVIRON_KEY in request.environ or current_node() == node:
                raise
    with using_node(current_node()):
        return work()


# Unreachable nodes


def mutable_omitted_node_names() -> set[str]:
    """Return the mutable set of names of the nodes whose data is missing from the response."""
    return cast("set[str]", request.environ.setdefault(_OMITTED_NODES_ENVIRON_KEY, set()))


def sorted_omitted_node_names() -> list[str]:
    """Return the sorted names of the nodes whose data is missing from the response."""
    return sorted(request.environ.get(_OMITTED_NODES_ENVIRON_KEY, ()))


def unreachable_node_names() -> list[str]:
    """Return the names of this request's nodes whose data is missing or that are known as down."""
    return sorted(
        {
            *sorted_omitted_node_names(),
            *(
                node.name
                for node in nodes_for_request()
                if connection_pools().is_node_unreachable(node)
            ),
        }
    )


def add_node_warning_headers(conventions: InstallationConventions, response: Response) -> Response:
    """Add headers that report nodes whose data is missing, or which have not applied the edit."""

    def set_nodes_header(header: str, names: Sequence[str]) -> None:
        if may_see_node_names():
            response.headers[header] = ", ".join(names)
        else:
            response.headers[conventions.prefixed_header_name(header)] = "*"

    if behind := request.environ.get(_EDIT_PENDING_NODES_KEY):
        set_nodes_header(NOT_IN_FORCE, behind)
    if absent := sorted_omitted_node_names():
        set_nodes_header(NODES_AWAY, absent)
        if "HX-Request" in request.headers:
            response.headers.setdefault("HX-Trigger", "live:nodes")
    return response


# Edits


def pin_request_to_owner() -> None:
    """Send the rest of this request's queries to the owner, or raise OwnerUnreachableError."""
    if nodes := current_fleet():
        if connection_pools().is_node_unreachable(nodes.owner):
            raise OwnerUnreachableError(nodes.owner.name)
        pin_request_to_node(nodes.owner)


def note_edit_pending_on_nodes(names: Sequence[str]) -> None:
    """Record that this request's edit has not yet taken effect on these nodes."""
    request.environ[_EDIT_PENDING_NODES_KEY] = names


def refuse_if_actor_access_stale(id_: UUID, tenant: str | None) -> None:
    """Raise OwnerUnreachableError if the authenticating node lacks an edit of the actor."""
    node = current_node()
    if (
        node
        and not node.is_owner
        and edits.lacks_token_or_session_edit(current_request_connection(), str(id_), tenant or "")
    ):
        raise OwnerUnreachableError(current_fleet().owner.name)


def _start_thread_on_node[T](node: Node, work: Callable[[], T]) -> Future[T]:
    def run() -> T:
        with _using_other_node(node):
            return work()

    # The copied context has the request, and so its binding to a tenant.
    return run_in_thread(partial(contextvars.copy_context().run, run))


@contextmanager
def _using_other_node(node: Node) -> Iterator[None]:
    token = CURRENT_NODE_SWITCH.set(TemporaryNodeSwitch(node))
    try:
        yield
    except Exception as error:
        explained = explain_missing_migration(error)
        if explained is error or not isinstance(explained, SchemaError):
            raise
        message = f"Node {node.name}: {explained}" if may_see_node_names() else str(explained)
        raise SchemaError(message) from error
    finally:
        db.session.remove()
        CURRENT_NODE_SWITCH.reset(token)


@contextmanager
def _detecting_node_outage(node: Node) -> Iterator[None]:
    """Mark the node as away on an outage, and raise NodeUnreachableError.

    A slow query or an exhausted pool does not count as an outage.
    """
    is_own = CURRENT_NODE_SWITCH.get() is None and node == current_node()
    try:
        with translating_db_errors():
            yield
    except DatabaseOutageError as error:
        # If the body of the ``with`` called pin_request_to_node, the node that failed is the one it
        # chose, which may not be ``node``.
        if is_own and _NODE_IS_PINNED_ENVIRON_KEY in request.environ:
            node = request.environ[NODE_ENVIRON_KEY]
        connection_pools().mark_node_unreachable(node, error)
        if is_own:
            db.session().invalidate()
            if _NODE_IS_PINNED_ENVIRON_KEY not in request.environ:
                request.environ.pop(NODE_ENVIRON_KEY, None)
        raise node_unreachable_error(node.name) from error

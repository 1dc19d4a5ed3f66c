"""Adapts the current Flask request to the ``OperationContext`` that the operations layer takes."""

import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, Final, cast

from flask import g, request
from psycopg import Connection

from fencepost import operations
from fencepost.dashboard import idempotency
from fencepost.dashboard.db import database, fleet
from fencepost.dashboard.db.models import db
from fencepost.dashboard.db.pools import (
    DatabaseOutageError,
    FleetConnectionPools,
    connection_pools,
    current_fleet,
    current_node,
    refresh_fleet,
)
from fencepost.dashboard.runtime import process_services
from fencepost.dashboard.ui.flashes import flash_warning
from fencepost.encryption.keyring import Keyring
from fencepost.errors import NodeUnreachableError
from fencepost.operations.context import Caller, OperationContext
from fencepost.producer import Producer
from fencepost.settings import Settings
from fencepost.store.fleet import Fleet, Node, edits

operations.import_all()

log = logging.getLogger(__name__)


class RequestContext(OperationContext):
    """A stateless context that uses the request's database session, and so its tenant binding."""

    @property
    def caller(self) -> Caller:
        return cast("Caller", g.actor.as_caller)

    @property
    def settings(self) -> Settings:
        return process_services().settings

    @property
    def keyring(self) -> Keyring:
        return process_services().keyring

    @property
    def endpoint_keyring(self) -> Keyring:
        return process_services().endpoint_keyring

    def producer(self) -> Producer:
        return process_services().producer()

    @property
    def conn(self) -> Connection[Any]:
        return database.current_request_connection()

    def transaction(self, *, timeout: str | None = None) -> AbstractContextManager[Connection[Any]]:
        return database.request_transaction(timeout=timeout)

    def release_connections(self) -> None:
        db.session.close()

    def claim_idempotency_key(self, conn: Connection[Any]) -> None:
        idempotency.claim_request_key(conn)

    @property
    def fleet(self) -> Fleet:
        return current_fleet()

    def refresh_fleet(self) -> Fleet:
        return refresh_fleet()

    @property
    def current_node(self) -> Node | None:
        return current_node()

    @property
    def unreachable_node_names(self) -> set[str]:
        return fleet.mutable_omitted_node_names()

    @property
    def may_see_node_names(self) -> bool:
        return database.may_see_node_names()

    def nodes_to_query(self, tenant: str | None = None) -> Sequence[Node]:
        return fleet.nodes_for_request(tenant)

    def run_on_each_node[T](
        self, work: Callable[[Connection[Any]], T], among: Sequence[Node] | None = None
    ) -> list[T]:
        return fleet.run_on_each_node(lambda: work(database.current_request_connection()), among)

    def using_node(self, node: Node | None) -> AbstractContextManager[None]:
        return fleet.using_node(node)

    def switch_to_node(self, node: Node | None) -> None:
        fleet.pin_request_to_node(node)

    def switch_to_owner_node(self) -> None:
        fleet.pin_request_to_owner()

    def make_node_connector(self) -> edits.NodeConnector:
        return partial(_borrow_node_connection, connection_pools())

    def run_configuration_query[T](self, work: Callable[[Connection[Any]], T]) -> T:
        return fleet.run_with_failover(lambda: work(database.current_request_connection()))

    def cache_tenant_nodes(self, homes: Mapping[str | None, Node | None]) -> None:
        for tenant, node in homes.items():
            if tenant and node:
                connection_pools().remember_tenant_node(tenant, node)
            elif tenant:
                connection_pools().homes.pop(tenant, None)

    def node_unreachable_error(self, *names: str) -> NodeUnreachableError:
        return database.node_unreachable_error(*names)

    def warn_of_lagging_nodes(self, outcome: edits.EditPropagationResult) -> None:
        for name in outcome.behind:
            log.warning("copies.behind node=%s", name)
        if not (names := outcome.not_in_force):
            return
        fleet.note_edit_pending_on_nodes(names)
        if request.blueprint != "api":
            where = f" on node {' and '.join(names)}" if self.may_see_node_names else ""
            flash_warning(
                f"Your change is saved, but not in force{where} yet. Until it is, webhooks may be"
                " sent as before.",
                tenant=g.actor.tenant,
            )


def _borrow_node_connection(
    node_pools: FleetConnectionPools, node: Node
) -> AbstractContextManager[Connection[Any]]:
    if node_pools.is_node_unreachable(node):
        raise DatabaseOutageError
    return node_pools.borrow_connection(node)


ctx: Final = RequestContext()

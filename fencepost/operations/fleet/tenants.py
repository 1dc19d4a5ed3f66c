"""The data that a tenant has on the nodes of a fleet."""

from contextlib import suppress
from dataclasses import replace
from typing import Any

from psycopg import Connection

from fencepost.errors import NodeUnreachableError, NotFoundError
from fencepost.models import Tenant
from fencepost.operations.context import OperationContext
from fencepost.store.configuration import tenants
from fencepost.store.each_node import latest_time


def require_erasure_scans_done(ctx: OperationContext, id_: str) -> None:
    """Raise ConflictError while a node is still finding a removed tenant's events to erase."""
    with suppress(NotFoundError):
        if ctx.fleet and tenants.get_tenant(ctx.conn, id_).removed_at:
            for node in ctx.nodes_to_query(id_):
                with ctx.using_node(node):
                    tenants.require_erasure_scan_done(ctx.conn, id_)


def with_erasure_on_nodes(ctx: OperationContext, tenant: Tenant) -> Tenant:
    """Return the tenant, with ``erased_at`` set only if each of its nodes confirms that."""
    if not (tenant.erased_at and ctx.fleet):
        return tenant

    def read_tenant_on_node(conn: Connection[Any]) -> Tenant:
        with suppress(NotFoundError):
            return tenants.get_tenant(conn, tenant.id)
        return tenant

    nodes = ctx.nodes_to_query(tenant.id)
    times = []
    with suppress(NodeUnreachableError):
        times = [each.erased_at for each in ctx.run_on_each_node(read_tenant_on_node, nodes)]
    is_done = all(times) and len(times) == len(nodes)
    return replace(tenant, erased_at=latest_time(times) if is_done else None)

"""Publishing on a tenant's home node in a fleet, with retries while the tenant is being moved."""

import threading
import time
from collections.abc import Callable, Collection, Mapping
from typing import Final

from fencepost.errors import DatabaseUnavailableError, NotFoundError, WrongNodeError
from fencepost.operations.context import OperationContext
from fencepost.store.fleet import (
    STALE_COPY_MESSAGE,
    Node,
    edits,
    is_stale_copy_error,
    read_tenant_home_nodes,
)

NodeByTenant = Mapping[str | None, Node | None]
"""Each tenant's node, or None on a single database. Events without a tenant go to the owner."""

TENANT_MOVE_TIMEOUT_SECONDS: Final = 5.0
_MOVE_RETRY_DELAY_SECONDS: Final = 0.05


class TenantMovingError(DatabaseUnavailableError):
    """No node accepted a tenant's events in time, because the tenant is being moved."""


class NodeConfigStaleError(DatabaseUnavailableError):
    """The tenant, or the subscription that a request names, has not replicated to its node yet."""


def publish_on_tenant_nodes[T](
    ctx: OperationContext, tenants: Collection[str | None], publish: Callable[[NodeByTenant], T]
) -> T:
    """Call ``publish`` with the tenants' nodes, and again while it raises WrongNodeError."""
    deadline = time.monotonic() + TENANT_MOVE_TIMEOUT_SECONDS
    homes = _find_tenant_nodes(ctx, tenants)
    while True:
        try:
            result = publish(homes)
        except WrongNodeError as error:
            ctx.cache_tenant_nodes(dict.fromkeys(tenants))
            right_node = _find_node_by_name(ctx, error.node)
            if right_node is None or time.monotonic() > deadline:
                raise _translate_wrong_node_error(ctx, error) from error
            ctx.release_connections()  # do not hold a connection while waiting
            threading.Event().wait(_MOVE_RETRY_DELAY_SECONDS)
            # The error names the right node but not the tenant, so with several tenants look their
            # nodes up again.
            if len(tenants) == 1:
                homes = dict.fromkeys(tenants, right_node)
            else:
                homes = _find_tenant_nodes(ctx, tenants)
        except Exception as error:
            if isinstance(error, NotFoundError) or getattr(error, "field", None) == "subscription":
                _check_nodes_up_to_date(ctx, homes)
            raise
        else:
            ctx.cache_tenant_nodes(homes)
            return result


def publish_for_tenant[T](ctx: OperationContext, tenant: str | None, publish: Callable[[], T]) -> T:
    """Call ``publish`` with the tenant's node as the current one. It may be called again."""

    def publish_at_home(homes: NodeByTenant) -> T:
        with ctx.using_node(homes[tenant]):
            return publish()

    return publish_on_tenant_nodes(ctx, [tenant], publish_at_home)


def _translate_wrong_node_error(
    ctx: OperationContext, refusal: WrongNodeError
) -> DatabaseUnavailableError:
    message = "Events cannot be accepted right now. Try again shortly."
    if is_stale_copy_error(refusal):
        if ctx.may_see_node_names:
            message = STALE_COPY_MESSAGE
        return NodeConfigStaleError(message)
    if ctx.may_see_node_names:
        message = str(refusal)
    return TenantMovingError(message)


def _check_nodes_up_to_date(ctx: OperationContext, homes: NodeByTenant) -> None:
    """Raise NodeConfigStaleError if a tenant's node is still waiting for a subscription change."""
    ctx.release_connections()
    for tenant, node in homes.items():
        if node is not None and not node.is_owner:
            with ctx.using_node(node), ctx.make_node_connector()(node) as conn:
                if edits.are_events_embargoed(conn, tenant):
                    raise NodeConfigStaleError(
                        "A recent change is still on its way. Try again shortly."
                    )


def _find_tenant_nodes(ctx: OperationContext, tenants: Collection[str | None]) -> NodeByTenant:
    if not ctx.fleet:
        return dict.fromkeys(tenants)
    if ctx.caller.tenant is not None:  # a tenant-bound connection cannot read tenants' nodes
        return dict.fromkeys(tenants, ctx.nodes_to_query()[0])
    homes: dict[str | None, Node | None] = dict.fromkeys(tenants, ctx.fleet.owner)
    if tenant_ids := list(filter(None, tenants)):
        node_names = ctx.run_configuration_query(
            lambda conn: read_tenant_home_nodes(conn, tenant_ids)
        )
        for tenant, name in node_names.items():
            homes[tenant] = _find_node_by_name(ctx, name)
            if homes[tenant] is None:
                raise ctx.node_unreachable_error(name)
        if len({*homes.values(), ctx.current_node}) > 1:
            ctx.release_connections()  # do not hold one node's connection while using another node
    return homes


def _find_node_by_name(ctx: OperationContext, name: str) -> Node | None:
    fleet = ctx.fleet if any(node.name == name for node in ctx.fleet) else ctx.refresh_fleet()
    return next((node for node in fleet if node.name == name), None)

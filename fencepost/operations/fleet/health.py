"""The tenants whose health is unknown because their node is away."""

from collections.abc import Collection, Mapping

from fencepost.events import TENANT_WILDCARD
from fencepost.operations.context import OperationContext
from fencepost.store.fleet import read_tenant_home_nodes


def find_unreachable_tenants(
    ctx: OperationContext, ids: Collection[str | None]
) -> Mapping[str | None, str]:
    """Map each of these tenants whose home node is unreachable to that node's name."""
    if not ctx.unreachable_node_names or not ctx.may_see_node_names:
        return {}
    tenant_ids = [id_ for id_ in ids if id_ and id_ != TENANT_WILDCARD]
    homes = dict.fromkeys(tenant_ids, ctx.fleet.owner.name) | read_tenant_home_nodes(
        ctx.conn, tenant_ids
    )
    return {id_: name for id_, name in homes.items() if name in ctx.unreachable_node_names}

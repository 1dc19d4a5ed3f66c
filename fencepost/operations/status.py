"""The status of the whole installation, merged from that of each database."""

from dataclasses import replace
from typing import Any, Literal

from psycopg import Connection

from fencepost.health.status import InstallationStatus
from fencepost.models import Worker
from fencepost.operations.context import OperationContext
from fencepost.store.health.status import DatabaseStatus
from fencepost.store.sending.holds import merge_holds

Part = Literal["workers", "holds", "routes", "sources", "oldest_event"]


def read_status(
    ctx: OperationContext, *parts: Part, tenant: str | None = None
) -> InstallationStatus:
    """Read these parts of the status. A caller that is bound to a tenant may know none of them.

    With ``tenant``, the routes are only those that its events take.
    """
    if ctx.caller.tenant is not None:
        return InstallationStatus()
    routed_nodes = ctx.nodes_to_query(tenant)

    def read(conn: Connection[Any]) -> InstallationStatus:
        database = DatabaseStatus(conn)
        status = InstallationStatus(**{part: getattr(database, part) for part in parts})
        if (node := ctx.current_node) is None:
            return status
        return replace(
            status,
            workers=[replace(each, fleet_node=node.name) for each in status.workers],
            unserved=[node.name] if "workers" in parts and not status.running_workers else [],
            routes=status.routes if node in routed_nodes else [],
        )

    found = ctx.run_on_each_node(read)
    return InstallationStatus(
        workers=sorted((worker for each in found for worker in each.workers), key=_place_in_list),
        unserved=[name for each in found for name in each.unserved],
        holds=merge_holds(each.holds for each in found),
        routes=[route for each in found for route in each.routes],
        sources=[source for each in found for source in each.sources],
        oldest_event=min((each.oldest_event for each in found if each.oldest_event), default=None),
    )


def _place_in_list(worker: Worker) -> tuple[bool, float, str]:
    beat = worker.beat_at.timestamp() if worker.beat_at else float("inf")
    return worker.state == "stopped", -beat, worker.worker_id

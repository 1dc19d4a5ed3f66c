"""The status of the whole installation."""

from typing import Literal

from fencepost.health.status import InstallationStatus
from fencepost.operations.context import OperationContext
from fencepost.store.health.status import DatabaseStatus

Part = Literal["workers", "holds", "routes", "sources", "oldest_event"]


def read_status(ctx: OperationContext, *parts: Part) -> InstallationStatus:
    """Read these parts of the status. A caller that is bound to a tenant may know none of them."""
    if ctx.caller.tenant is not None:
        return InstallationStatus()
    database = DatabaseStatus(ctx.conn)
    return InstallationStatus(**{part: getattr(database, part) for part in parts})

"""The writes that workers were refused."""

from collections.abc import Sequence

from fencepost.models import FencedWrite
from fencepost.operations.context import OperationContext
from fencepost.store.sending.workers import list_fenced_writes


def list_newest_fenced_writes(ctx: OperationContext) -> Sequence[FencedWrite]:
    """List the stale writes that fencing refused, newest first."""
    return list_fenced_writes(ctx.conn)

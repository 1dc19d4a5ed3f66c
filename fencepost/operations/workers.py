"""The writes that workers were refused, and whether their settings are ours."""

from collections.abc import Sequence
from functools import partial
from heapq import nlargest
from itertools import chain
from typing import Final

from fencepost.errors import SettingsError
from fencepost.models import FencedWrite
from fencepost.operations.context import OperationContext
from fencepost.store.sending.workers import (
    find_settings_mismatches,
    list_fenced_writes,
)

_MAX_FENCED_WRITES_LISTED: Final = 50


def list_newest_fenced_writes(ctx: OperationContext) -> Sequence[FencedWrite]:
    """List the stale writes that fencing refused, newest first."""
    found = ctx.run_on_each_node(partial(list_fenced_writes, limit=_MAX_FENCED_WRITES_LISTED))
    return nlargest(_MAX_FENCED_WRITES_LISTED, chain(*found), key=lambda each: each.noted_at)


def require_workers_header_prefix(ctx: OperationContext) -> None:
    """Raise SettingsError if a worker has a custom header prefix but this shell does not."""
    conventions = ctx.settings.conventions
    if conventions.has_custom_header_prefix:
        return
    for worker, names in find_settings_mismatches(ctx.conn, conventions).items():
        if "FENCEPOST_HEADER_PREFIX" in names:
            raise SettingsError(
                f"worker {worker} has FENCEPOST_HEADER_PREFIX, but this command does not; give it"
                " the same settings, also those of the signature"
            )

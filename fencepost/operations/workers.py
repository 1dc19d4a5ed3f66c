"""The writes that workers were refused, and whether their settings are ours."""

from collections.abc import Sequence

from fencepost.errors import SettingsError
from fencepost.models import FencedWrite
from fencepost.operations.context import OperationContext
from fencepost.store.sending.workers import find_settings_mismatches, list_fenced_writes


def list_newest_fenced_writes(ctx: OperationContext) -> Sequence[FencedWrite]:
    """List the stale writes that fencing refused, newest first."""
    return list_fenced_writes(ctx.conn)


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

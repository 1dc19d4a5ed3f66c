"""The transaction of ``apply``, which plans a file's changes and makes all of them or none."""

from collections.abc import Callable, Sequence
from contextlib import suppress

from fencepost.operations.configuration.applying import Plan, precheck_filters_and_transforms
from fencepost.operations.configuration.reading import ConfigFile
from fencepost.operations.context import OperationContext
from fencepost.relay.sources import Source
from fencepost.store.relay.sources import list_sources


class _DryRunError(Exception):
    """Raised to roll back a dry run."""


def apply_file(
    ctx: OperationContext,
    file: ConfigFile,
    *,
    prune: bool,
    tenant: str | None,
    dry_run: bool,
    review: Callable[[Plan], None],
) -> tuple[Plan, Sequence[Source]]:
    """Apply a file. Return its plan and, if that changes a source, all the sources.

    A dry run makes the changes and rolls them back, so it hits the same errors as a real run.
    ``review`` runs before the transaction ends, so it sees the changes of a dry run too.
    """
    precheck_filters_and_transforms(file)
    with suppress(_DryRunError), ctx.audited_transaction("configuration.apply") as (conn, _):
        plan = Plan(ctx, file, prune=prune, tenant=tenant)
        plan.apply_changes()
        review(plan)
        sources = list_sources(conn) if plan.changed_sources else ()
        if dry_run:
            raise _DryRunError
    return plan, sources

"""Declaring a database the original or a copy."""

from collections.abc import Callable

from fencepost.errors import ConflictError, SchemaError, SettingsError
from fencepost.operations.context import OperationContext
from fencepost.operations.environment_names import require_name
from fencepost.store.history.audit import write_audit_entry
from fencepost.store.installation import ddl, environment
from fencepost.store.installation.choices import store_choices
from fencepost.store.installation.environment import AcceptedEnvironments, format_environment_names
from fencepost.store.schema_version import check_schema_compatible

Confirm = Callable[[AcceptedEnvironments], object]
"""Asks the user before a change, and raises if they decline."""

type _Say = Callable[[str], object]


def read_environments(ctx: OperationContext) -> AcceptedEnvironments:
    """Return the environments that the database accepts, or raise SchemaError."""
    check_schema_compatible(ctx.conn)
    name = ctx.settings.environment
    environments = environment.read_accepted_environments(ctx.conn, name)
    if environments is None:
        raise SchemaError(environment.explain_environment_mismatch(name, None))
    return environments


def confirm_environment(
    ctx: OperationContext, *, is_only: bool, confirm: Confirm, say: _Say
) -> AcceptedEnvironments:
    """Accept the caller's environment, and return all that are accepted now."""
    require_name(ctx.settings)
    environments = read_environments(ctx)
    if not environments.is_accepted:
        confirm(environments)
    with ctx.transaction() as conn:
        environment.accept_environment(conn, environments.name, is_only=is_only)
        _audit_environment_change(ctx, "confirm", environments)
        if not environments.is_accepted:
            _store_settings(ctx, say)
    return read_environments(ctx)


def detach_copy(ctx: OperationContext, *, is_forced: bool, confirm: Confirm, say: _Say) -> bool:
    """Make a copy safe for the caller's environment. Return False if that was done before."""
    environments = read_environments(ctx)
    if environments.is_detached and environments.is_accepted and not is_forced:
        return False
    _require_cloned_database(environments, is_forced=is_forced)
    confirm(environments)

    def detach() -> None:
        environment.isolate_cloned_database(ctx.conn, environments.name)
        _audit_environment_change(ctx, "detach", environments)
        _store_settings(ctx, say)

    ddl.run_transaction_with_retries(ctx.conn, detach)
    return True


def _store_settings(ctx: OperationContext, say: _Say) -> None:
    """Store what ``migrate`` could not, while the database was another environment's."""
    for change in store_choices(ctx.conn, ctx.settings, "migrate"):
        say(f"Note: {change}.")


def _require_cloned_database(environments: AcceptedEnvironments, *, is_forced: bool) -> None:
    if not environments.name:
        raise SettingsError("give the copy a name, such as FENCEPOST_ENVIRONMENT=staging")
    if environments.name in environments.names and not is_forced:
        raise ConflictError(
            f"this database belongs to {format_environment_names(environments.name)}, so it may be"
            " the original; a copy needs another FENCEPOST_ENVIRONMENT, or --force"
        )
    if environments.is_sending:
        raise ConflictError(
            f"workers of {format_environment_names(*environments.names)} run on this very"
            " database, so it is not a copy; check FENCEPOST_DATABASE_URL. A heartbeat counts for"
            " 30 seconds"
        )


def _audit_environment_change(
    ctx: OperationContext, action: str, environments: AcceptedEnvironments
) -> None:
    write_audit_entry(
        ctx.conn,
        actor=ctx.caller.name,
        action=f"environment.{action}",
        target=environments.name or "-",
        params={"before": list(environments.names)},
    )

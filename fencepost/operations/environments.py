"""Declaring a database the original or a copy."""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

import psycopg

from fencepost.errors import ConflictError, FencepostError, SchemaError, SettingsError
from fencepost.operations.context import OperationContext
from fencepost.settings import Settings
from fencepost.store.connections import connect_without_role, find_schema, take_role
from fencepost.store.history.audit import write_audit_entry
from fencepost.store.installation import ddl, environment
from fencepost.store.installation.choices import store_choices
from fencepost.store.installation.environment import AcceptedEnvironments, format_environment_names
from fencepost.store.schema import check_schema_compatible

Confirm = Callable[[AcceptedEnvironments], object]
"""Asks the user before a change, and raises if they decline."""

type _Say = Callable[[str], object]

_CONNECT_SECONDS: Final = 10


def require_name(settings: Settings) -> None:
    """Raise SettingsError unless the environment has a name, or the database is that of ``up``.

    Only the name tells a physical clone from a failover. So a stored one is shown, but never taken.
    """
    if settings.environment or settings.is_embedded:
        return
    advice = advise_on_name(settings.database_url or "", settings.schema)
    raise SettingsError(f"FENCEPOST_ENVIRONMENT: set it to the name of this environment. {advice}")


def advise_on_name(url: str, schema: str | None) -> str:
    """Return how to choose the environment's name, with any that the database has."""
    if names := _read_stored_names(url, schema):
        return (
            f"This database belongs to {format_environment_names(*names)}. Use that name if this is"
            " the same installation, and another if it is a copy."
        )
    return "Give each environment its own, such as production or staging."


def _read_stored_names(url: str, schema: str | None) -> list[str]:
    """Return no name if the database is away, empty or too old to have one."""
    with (
        suppress(FencepostError, psycopg.Error),
        connect_without_role(url, timeout=_CONNECT_SECONDS) as conn,
    ):
        schema = schema or find_schema(conn)
        # After a restore without owners, only the login itself may read them.
        with suppress(psycopg.errors.InsufficientPrivilege):
            return environment.list_stored_names(conn, schema)
        take_role(conn, "owner", schema)
        return environment.list_stored_names(conn, schema)
    return []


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

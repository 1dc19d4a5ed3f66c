"""Asking for the environment's name, before a program or a migration starts."""

from contextlib import suppress
from typing import Final

import psycopg

from fencepost.errors import FencepostError, SettingsError
from fencepost.settings import Settings
from fencepost.store.connections import connect_without_role, find_schema, take_role
from fencepost.store.installation import environment
from fencepost.store.installation.environment import format_environment_names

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

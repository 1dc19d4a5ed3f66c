"""The schema's revision, and whether this version of Fencepost can work on it."""

from functools import cache
from typing import Any, Final

import psycopg
from psycopg import Connection

from fencepost.errors import SchemaError
from fencepost.resources import resource_path
from fencepost.store.connections import schema_of
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_column, fetch_value

MISSING_GRANTS_MESSAGE: Final = (
    "Fencepost's roles lack their rights, as after a restore; run `fencepost migrate`, as the login"
    " that restored or as a superuser."
)

_SQL: Final = load_named_statements("schema_version.sql")


@cache
def head_revision() -> str:
    """Return the revision that this version needs: the highest prefix of a migration's filename."""
    files = (resource_path("migrations") / "versions").glob("[0-9]*.py")
    latest = max((file.name.partition("_")[0] for file in files), default=None)
    if latest is None:
        raise SchemaError("The migrations are missing from this installation.")
    return latest


def current_revision(conn: Connection[Any]) -> str | None:
    """Return the database's revision, or None if it was never migrated."""
    if fetch_value(conn, "SELECT to_regclass('fencepost_schema_version')") is None:
        return None
    return fetch_value(conn, "SELECT version_num FROM fencepost_schema_version")


def revision_from_pg_catalog(conn: Connection[Any]) -> str | None:
    """Return the revision of the last complete migration, from the system catalogue alone."""
    return fetch_value(conn, _SQL.revision_from_pg_catalog)


def list_real_installations(conn: Connection[Any]) -> list[str]:
    """Return the schemas of this database's installations, except those that tests have made."""
    return fetch_column(conn, _SQL.list_real_installations)


def check_schema_compatible(conn: Connection[Any]) -> None:
    """Raise SchemaError if the schema is missing, too old or too new for this version.

    A newer schema is fine unless a breaking revision has raised ``serves_from`` above ours.
    """
    try:
        current = current_revision(conn)
    except psycopg.errors.InsufficientPrivilege as error:
        raise _missing_grants_error(conn) from error
    needed_revision = head_revision()
    if current is None and fetch_value(conn, _SQL.lacks_schema_usage_privilege):
        raise _missing_grants_error(conn)
    if current is None:
        raise _not_installed_error(conn)
    if current < needed_revision:
        raise SchemaError(f"The schema is at {current}, this version needs {needed_revision};"
                          " run `fencepost migrate`.")  # fmt: skip
    if current == needed_revision:
        return
    row = conn.execute("SELECT serves_from FROM fencepost_schema_version").fetchone()
    if row is not None and row[0] > needed_revision:
        raise SchemaError(f"The schema is at {current} and serves versions from {row[0]} on,"
                          f" but this one is {needed_revision}; upgrade Fencepost.")  # fmt: skip


def _not_installed_error(conn: Connection[Any]) -> SchemaError:
    others = list_real_installations(conn)
    if others and schema_of(conn) not in others:
        return SchemaError(
            f"Fencepost is in the schema {' and '.join(others)} of this database; correct"
            " FENCEPOST_SCHEMA, or remove it."
        )
    return SchemaError("This database has no Fencepost schema; run `fencepost migrate`.")


def _missing_grants_error(conn: Connection[Any]) -> SchemaError:
    is_newer = (revision_from_pg_catalog(conn) or "") > head_revision()
    advice = " A newer release made this schema, so migrate with that." if is_newer else ""
    return SchemaError(MISSING_GRANTS_MESSAGE + advice)

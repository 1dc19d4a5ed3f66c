"""Removes an installation. CASCADE is never used, so the application's objects are safe."""

from collections.abc import Sequence
from typing import Any, Final, LiteralString, NamedTuple

from psycopg import Connection, errors, sql

from fencepost.errors import ConflictError
from fencepost.store.connections import views_of
from fencepost.store.installation import ddl, without_roles
from fencepost.store.installation.objects import SchemaObject
from fencepost.store.queries import load_named_statements
from fencepost.store.roles import Roles
from fencepost.store.rows import fetch_all, fetch_column

_SQL: Final = load_named_statements("installation/uninstall.sql")

OBJECT_KIND_DROP_ORDER: Final = ("VIEW", "MATERIALIZED VIEW", "TABLE", "FUNCTION", "SEQUENCE")
"""The order in which objects are dropped. Indexes, triggers and statistics go with their tables."""


class UnsentAndWorkerCounts(NamedTuple):
    """Counts of the undelivered events and deliveries, and of the running workers."""

    waiting_events: int
    waiting_deliveries: int
    dead_letters: int
    refused_rows: int
    workers: int


def count_unsent_and_workers(conn: Connection[Any]) -> UnsentAndWorkerCounts:
    """Count the undelivered events and deliveries, and the running workers."""
    return fetch_all(conn, UnsentAndWorkerCounts, _SQL.count_unsent_and_workers)[0]


def list_sources(conn: Connection[Any]) -> list[tuple[str, bool]]:
    """Return each source's name, and whether an erasure waits for it."""
    return conn.execute(_SQL.list_sources).fetchall()


def require_installation_unused(conn: Connection[Any], schema: str) -> None:
    """Raise ConflictError if events or refused rows wait, or a function publishes."""
    activity = count_unsent_and_workers(conn)
    if activity.waiting_events or activity.waiting_deliveries:
        raise ConflictError(
            "events are waiting to be sent; let a worker finish them, or lose them with --force"
        )
    if activity.refused_rows:
        raise ConflictError(
            f"sources have refused rows ({activity.refused_rows:,}); retry or discard them, or lose"
            " them with --force; see: fencepost source list"
        )
    if callers := fetch_column(conn, _SQL.list_functions_that_publish, {"schema": schema}):
        raise ConflictError(
            f"these functions publish and would fail: {', '.join(callers)}; change them first, or"
            " add --force"
        )


def drop_installed_objects(
    conn: Connection[Any], schema: str, objects: Sequence[SchemaObject], *, is_forced: bool
) -> None:
    """Drop all the objects or none, as the owner role."""

    def check_and_drop_objects() -> None:
        if not is_forced:
            conn.execute(_SQL.lock_tables_against_writes)
            require_installation_unused(conn, schema)
        for one in filter(_takes_rows, objects):
            conn.execute(f"DROP FUNCTION {one.address}".encode())
        others = [one for one in objects if not (one.is_identity or _takes_rows(one))]
        for kind in OBJECT_KIND_DROP_ORDER:
            if addresses := [one.address for one in others if one.kind == kind]:
                conn.execute(f"DROP {kind} {', '.join(addresses)}".encode())
        without_roles.unmark(conn, schema)

    try:
        ddl.run_transaction_with_retries(conn, check_and_drop_objects)
    except errors.DependentObjectsStillExist as error:
        dependents = "; ".join((error.diag.message_detail or "").splitlines())
        raise ConflictError(
            f"nothing was dropped, because your own objects need Fencepost's: {dependents}"
        ) from error


def _takes_rows(one: SchemaObject) -> bool:
    """Return whether it is a function that needs one of our tables as an argument's type."""
    return one.kind == "FUNCTION" and "webhook_" in one.address.partition("(")[2]


def drop_schemas_and_roles(conn: Connection[Any], schema: str, roles: Roles | None) -> list[str]:
    """Drop the schemas if empty and the roles if unused. Return a message for each that is kept."""
    conn.execute("RESET ROLE")
    names = sql.SQL(", ").join(map(sql.Identifier, roles.all if roles else ()))
    messages = []
    for name in (views_of(schema), schema):
        if roles:
            _execute_or_explain_refusal(
                conn, "REVOKE ALL ON SCHEMA {} FROM {}", sql.Identifier(name), names
            )
        if name == "public":
            continue
        if reason := _execute_or_explain_refusal(conn, "DROP SCHEMA {}", sql.Identifier(name)):
            messages.append(f"The schema {name} stays: {reason}.")
    if roles and (reason := _execute_or_explain_refusal(conn, "DROP ROLE {}", names)):
        messages.append(f"The roles stay: {reason}.")
    return messages


def _execute_or_explain_refusal(
    conn: Connection[Any], template: LiteralString, *parts: sql.Composable
) -> str | None:
    """Run a statement, and return why it was refused, if it was."""
    try:
        conn.execute(sql.SQL(template).format(*parts))
    except errors.InvalidSchemaName:
        return None
    except errors.DependentObjectsStillExist:
        return "something else on this server depends on that"
    except errors.InsufficientPrivilege:
        return "this login may not drop that"
    return None

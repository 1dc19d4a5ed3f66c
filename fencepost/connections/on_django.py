"""Adapter for Django's connections, on psycopg or psycopg2."""

from __future__ import annotations

import os
from typing import Final

import psycopg

from fencepost.connections.on_psycopg import disable_prepared_statements
from fencepost.connections.statements import (
    HAS_WRITTEN_SQL,
    AnyConnection,
    NamedSqlParameters,
    ResultRows,
    StatementRunner,
    translate_for_psycopg2,
)
from fencepost.errors import NotInTransactionError

IGNORE_TEST_ATOMIC_ENV_VAR: Final = "_FENCEPOST_STRICT_TESTS"
"""Environment variable that stops a TestCase's own transaction from counting as the caller's.

``testing.install`` sets it, and the processes of parallel tests inherit it.
"""


def join_transaction(connection: AnyConnection, *, in_transaction: bool) -> StatementRunner:
    """Return a function that runs statements through Django's cursors."""
    _require_postgresql(connection)
    if in_transaction:
        _require_change_on_default_database(connection)
        _require_transaction(connection)

    def run_statement(statement: str, parameters: NamedSqlParameters) -> ResultRows:
        with connection.cursor() as cursor:
            if connection.Database is psycopg:
                with disable_prepared_statements(connection.connection):
                    cursor.execute(statement, parameters)
            else:
                cursor.execute(*translate_for_psycopg2(statement, parameters))
            rows: ResultRows = cursor.fetchall()
            return rows

    return run_statement


def driver_connection_of(connection: AnyConnection) -> AnyConnection:
    """Return the driver's connection, opening it if necessary."""
    _require_postgresql(connection)
    connection.ensure_connection()
    return connection.connection


def database_cache_key(connection: AnyConnection) -> object:
    """Return a hashable value that identifies the connection's database."""
    settings = connection.settings_dict
    return settings["HOST"], settings["PORT"], settings["NAME"]


def _require_postgresql(connection: AnyConnection) -> None:
    if connection.vendor != "postgresql":
        raise TypeError(
            f"this needs Django on PostgreSQL, not on {connection.vendor}: in DATABASES, set ENGINE"
            ' to "django.db.backends.postgresql"'
        )


def _require_transaction(connection: AnyConnection) -> None:
    if not connection.in_atomic_block and connection.get_autocommit():
        raise NotInTransactionError(
            f"Django has no transaction here: call this inside {_atomic_block_text(connection)}"
        )
    if _has_only_test_transaction(connection) and os.environ.get(IGNORE_TEST_ATOMIC_ENV_VAR):
        raise NotInTransactionError(
            "Django has no transaction here but that of the TestCase, so this would fail when"
            f" served: call it inside {_atomic_block_text(connection)}"
        )


def _atomic_block_text(connection: AnyConnection) -> str:
    argument = "" if connection.alias == "default" else f'using="{connection.alias}"'
    return f"`with transaction.atomic({argument}):`"


def _require_change_on_default_database(connection: AnyConnection) -> None:
    """Refuse ``django.db.connection`` if the caller's change may be in another database.

    That proxy is the default database wherever the change goes. ``connections[alias]`` and a cursor
    are the caller's own choice, and are not checked.
    """
    from django import db  # type: ignore[import-untyped]  # noqa: PLC0415 - not a dependency

    if connection is not db.connection or len(db.connections.settings) == 1:
        return
    routed = _aliases_that_routers_write_to()
    others = [each for each in db.connections.all() if each.alias != connection.alias]
    is_elsewhere = any(
        each.alias in routed or _has_written(each) for each in filter(_has_own_transaction, others)
    )
    if not is_elsewhere and routed != {connection.alias}:
        # A change in another database may be in autocommit, or still to come.
        is_elsewhere = connection.alias not in routed or not _has_written(connection)
    if is_elsewhere:
        raise NotInTransactionError(
            "django.db.connection is the default database, but your change may be in another: with"
            " alias = router.db_for_write(YourModel), pass connections[alias] inside"
            " `with transaction.atomic(using=alias):`"
        )


def _aliases_that_routers_write_to() -> set[str]:
    from django import apps, db  # noqa: PLC0415 - not a dependency

    if not db.router.routers:
        return {db.DEFAULT_DB_ALIAS}
    try:
        aliases = {db.router.db_for_write(model) for model in apps.apps.get_models()}
    except Exception:  # noqa: BLE001 - a router that needs an instance can fail in any way
        return set(db.connections)
    return aliases or {db.DEFAULT_DB_ALIAS}


def _has_own_transaction(connection: AnyConnection) -> bool:
    """Return whether the application, and not just a TestCase, has a transaction open."""
    if connection.connection is None or _has_only_test_transaction(connection):
        return False
    return bool(connection.in_atomic_block or not connection.get_autocommit())


def _has_written(connection: AnyConnection) -> bool:
    """Return whether a connection has uncommitted changes, and True if it cannot tell."""
    if connection.vendor != "postgresql":
        return True
    ((has_written,),) = join_transaction(connection, in_transaction=False)(HAS_WRITTEN_SQL, {})
    return bool(has_written)


def _has_only_test_transaction(connection: AnyConnection) -> bool:
    # Django sets the private flag _from_testcase on the atomic blocks that a TestCase opens.
    blocks = getattr(connection, "atomic_blocks", ())
    is_of_test = blocks and getattr(blocks[-1], "_from_testcase", False)
    return bool(is_of_test and connection.settings_dict["AUTOCOMMIT"])

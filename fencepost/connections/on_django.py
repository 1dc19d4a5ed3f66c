"""Adapter for Django's connections, on psycopg or psycopg2."""

import os
from typing import Final

import psycopg

from fencepost.connections.on_psycopg import disable_prepared_statements
from fencepost.connections.statements import (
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


def _has_only_test_transaction(connection: AnyConnection) -> bool:
    # Django sets the private flag _from_testcase on the atomic blocks that a TestCase opens.
    blocks = getattr(connection, "atomic_blocks", ())
    is_of_test = blocks and getattr(blocks[-1], "_from_testcase", False)
    return bool(is_of_test and connection.settings_dict["AUTOCOMMIT"])

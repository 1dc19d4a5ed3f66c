"""Adapter for psycopg2 connections."""

from psycopg.conninfo import make_conninfo
from psycopg.pq import Conninfo, TransactionStatus

from fencepost.connections.statements import (
    AnyConnection,
    NamedSqlParameters,
    ResultRows,
    StatementRunner,
    translate_for_psycopg2,
)
from fencepost.errors import NotInTransactionError


def join_transaction(connection: AnyConnection, *, in_transaction: bool) -> StatementRunner:
    """Return a function that runs statements on the connection."""
    from psycopg2 import extensions  # noqa: PLC0415 - not a dependency

    def run_statement(statement: str, parameters: NamedSqlParameters) -> ResultRows:
        # Ask for a plain cursor: the connection's default cursor may return rows as dictionaries.
        with connection.cursor(cursor_factory=extensions.cursor) as cursor:
            cursor.execute(*translate_for_psycopg2(statement, parameters))
            rows: ResultRows = cursor.fetchall()
            return rows

    if in_transaction and connection.autocommit and _is_outside_transaction(connection):
        # Inside `with conn:`, psycopg2 sends BEGIN only with the first statement. Run one to find
        # out whether the caller is in such a block.
        run_statement("SELECT 1", {})
        if _is_outside_transaction(connection):
            raise NotInTransactionError(
                "the connection is in autocommit: call this inside `with conn:`"
            )
    return run_statement


def connection_string(connection: AnyConnection) -> str:
    """Return the connection string, including the password."""
    # Drop the options that psycopg's libpq does not know: psycopg2 may bundle a newer libpq.
    known_keywords = {option.keyword.decode() for option in Conninfo.get_defaults()}
    parameters = connection.info.dsn_parameters | {"password": connection.info.password}
    return make_conninfo(
        **{name: value for name, value in parameters.items() if name in known_keywords}
    )


def _is_outside_transaction(connection: AnyConnection) -> bool:
    return bool(connection.get_transaction_status() == TransactionStatus.IDLE)

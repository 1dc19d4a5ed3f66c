"""Adapter for psycopg 3 connections.

Statements are not prepared, because behind a pooler the next transaction may get a different
server connection.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import psycopg
from psycopg.abc import Buffer
from psycopg.adapt import Loader
from psycopg.pq import TransactionStatus
from psycopg.rows import tuple_row

from fencepost.connections.statements import (
    AsyncStatementRunner,
    NamedSqlParameters,
    ResultRows,
    StatementRunner,
)
from fencepost.errors import NotInTransactionError

type _SyncOrAsyncConnection = psycopg.Connection[Any] | psycopg.AsyncConnection[Any]


def join_transaction(
    connection: psycopg.Connection[Any], *, in_transaction: bool
) -> StatementRunner:
    """Return a function that runs statements on the connection."""
    if in_transaction:
        _require_transaction(connection, "with")

    def run_statement(statement: str, parameters: NamedSqlParameters) -> ResultRows:
        # Avoid connection.cursor(): the caller may have set its own cursor and row factories.
        with psycopg.Cursor(connection, row_factory=tuple_row) as cursor:
            _load_text_columns_as_str(cursor)
            return cursor.execute(statement.encode(), parameters, prepare=False).fetchall()

    return run_statement


def join_transaction_async(
    connection: psycopg.AsyncConnection[Any], *, in_transaction: bool
) -> AsyncStatementRunner:
    """Like ``join_transaction``, for an asynchronous connection."""
    if in_transaction:
        _require_transaction(connection, "async with")

    async def run_statement(statement: str, parameters: NamedSqlParameters) -> ResultRows:
        async with psycopg.AsyncCursor(connection, row_factory=tuple_row) as cursor:
            _load_text_columns_as_str(cursor)
            await cursor.execute(statement.encode(), parameters, prepare=False)
            return await cursor.fetchall()

    return run_statement


def connection_string(connection: _SyncOrAsyncConnection) -> str:
    """Return the connection string, including the password."""
    info = connection.info
    return psycopg.conninfo.make_conninfo(**info.get_parameters() | {"password": info.password})


@contextmanager
def disable_prepared_statements(connection: _SyncOrAsyncConnection) -> Iterator[None]:
    """Emulate ``prepare=False`` for the cursors of SQLAlchemy and Django, which lack it."""
    threshold = connection.prepare_threshold
    connection.prepare_threshold = None
    try:
        yield
    finally:
        connection.prepare_threshold = threshold


class _Utf8Loader(Loader):
    def load(self, data: Buffer) -> str:
        return bytes(data).decode()


def _load_text_columns_as_str(cursor: psycopg.Cursor[Any] | psycopg.AsyncCursor[Any]) -> None:
    """Make this cursor return text as ``str``: under SQL_ASCII psycopg would return bytes."""
    if cursor.connection.info.encoding == "ascii":
        cursor.adapters.register_loader("text", _Utf8Loader)


def _require_transaction(connection: _SyncOrAsyncConnection, keyword: str) -> None:
    # Without autocommit, psycopg begins a transaction implicitly.
    if connection.autocommit and connection.info.transaction_status is TransactionStatus.IDLE:
        raise NotInTransactionError(
            f"the connection is in autocommit: call this inside `{keyword} conn.transaction():`"
        )

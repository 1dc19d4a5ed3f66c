"""Adapter for SQLAlchemy's sessions and connections.

Statements go through SQLAlchemy and never straight to its driver, because on asyncpg SQLAlchemy
sends BEGIN only with the first statement that it runs itself.
"""

from typing import Final

from fencepost.connections import session_routing
from fencepost.connections.on_psycopg import disable_prepared_statements
from fencepost.connections.server_errors import extract_postgres_error
from fencepost.connections.statements import (
    AnyConnection,
    AsyncStatementRunner,
    NamedSqlParameters,
    ResultRows,
    StatementRunner,
    translate_for_asyncpg,
    translate_for_psycopg2,
)
from fencepost.errors import NotInTransactionError

_READ_ONLY_TRANSACTION_SQLSTATE: Final = "25006"


def join_transaction(
    session_or_conn: AnyConnection, advice: str, *, writes_to: str | None
) -> StatementRunner:
    """Return a function that runs statements on a Session or Connection."""
    connection = _connection_of_session(session_or_conn, writes_to)

    def execute_and_fetch(statement: str, arguments: object) -> ResultRows:
        try:
            rows: ResultRows = connection.exec_driver_sql(statement, arguments).fetchall()
        except Exception as error:
            _raise_if_routed_to_reader(session_or_conn, error)
            raise
        return rows

    def run_on_psycopg(statement: str, parameters: NamedSqlParameters) -> ResultRows:
        with disable_prepared_statements(connection.connection.driver_connection):
            return execute_and_fetch(statement, parameters)

    def run_on_other_driver(statement: str, parameters: NamedSqlParameters) -> ResultRows:
        translate = translate_for_asyncpg if dialect.driver == "asyncpg" else translate_for_psycopg2
        text, arguments = translate(statement, parameters)
        # Wrap the arguments in a list. Otherwise SQLAlchemy takes an array in the first argument
        # for several rows of parameters.
        return execute_and_fetch(text, [arguments])

    dialect = connection.dialect
    if dialect.name != "postgresql" or dialect.paramstyle not in {"pyformat", "numeric_dollar"}:
        raise TypeError(
            "this needs SQLAlchemy 2 on psycopg, psycopg2 or asyncpg, and got"
            f" {dialect.name}+{dialect.driver}{advice}"
        )
    if writes_to:
        _require_transaction(connection)
    return run_on_psycopg if dialect.driver == "psycopg" else run_on_other_driver


async def join_transaction_async(
    session_or_conn: AnyConnection, advice: str, *, writes_to: str | None
) -> AsyncStatementRunner:
    """Like ``join_transaction``, for an AsyncSession or AsyncConnection."""
    run = await session_or_conn.run_sync(join_transaction, advice, writes_to=writes_to)

    async def run_statement_async(statement: str, parameters: NamedSqlParameters) -> ResultRows:
        rows: ResultRows = await session_or_conn.run_sync(lambda _: run(statement, parameters))
        return rows

    return run_statement_async


def driver_connection_of(session_or_conn: AnyConnection) -> AnyConnection:
    """Return the driver's connection under a Session or Connection."""
    return _connection_of_session(session_or_conn, writes_to=None).connection.driver_connection


def database_cache_key(session_or_conn: AnyConnection) -> object:
    """Return a hashable value that identifies the database."""
    if hasattr(session_or_conn, "get_bind"):
        session = getattr(session_or_conn, "sync_session", session_or_conn)
        return session_routing.current_bind(session).engine.url
    return session_or_conn.engine.url


def _connection_of_session(session_or_conn: AnyConnection, writes_to: str | None) -> AnyConnection:
    if not hasattr(session_or_conn, "get_bind"):
        return session_or_conn
    if not session_or_conn.in_transaction() and not getattr(session_or_conn, "autobegin", True):
        raise NotInTransactionError("the session has no transaction: call session.begin()")
    if writes_to:
        return session_routing.connection_for_writing(session_or_conn, writes_to)
    return session_routing.connection_for_reading(session_or_conn)


def _raise_if_routed_to_reader(session_or_conn: AnyConnection, error: Exception) -> None:
    fields = extract_postgres_error(error)
    if fields is None or fields.sqlstate != _READ_ONLY_TRANSACTION_SQLSTATE:
        return
    if hasattr(session_or_conn, "get_bind") and session_routing.is_routed(session_or_conn):
        raise NotInTransactionError(
            "the session chose a read-only connection, and the transaction is aborted:"
            f" {session_routing.WHAT_TO_USE_ADVICE}"
        ) from error


def _require_transaction(connection: AnyConnection) -> None:
    if connection.connection.dbapi_connection.autocommit:
        raise NotInTransactionError(
            "the engine is in AUTOCOMMIT: use a connection with another isolation level"
        )
    # Outside begin(), SQLAlchemy 1.4 autocommits only statements that look like writes. We write
    # through a SELECT, which would never be committed.
    if not hasattr(connection, "commit") and not connection.in_transaction():
        raise NotInTransactionError(
            "there is no transaction: call this inside `with conn.begin():`"
        )

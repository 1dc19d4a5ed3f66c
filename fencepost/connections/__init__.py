"""Runs statements in the caller's transaction, whichever library the connection is from.

Libraries are recognised by the modules of their classes, so only psycopg has to be installed.
"""

from functools import lru_cache
from typing import Final

import psycopg

from fencepost.connections import on_asyncpg, on_django, on_psycopg, on_psycopg2, on_sqlalchemy
from fencepost.connections.server_errors import extract_postgres_error
from fencepost.connections.statements import (
    AnyConnection,
    AsyncStatementRunner,
    NamedSqlParameters,
    ResultRows,
    StatementGenerator,
    StatementRunner,
    run_statements,
    run_statements_async,
)

__all__ = [
    "AnyConnection",
    "AsyncStatementRunner",
    "NamedSqlParameters",
    "ResultRows",
    "StatementGenerator",
    "StatementRunner",
    "connection_string",
    "database_cache_key",
    "extract_postgres_error",
    "join_transaction",
    "join_transaction_async",
    "run_statements",
    "run_statements_async",
]

_SUPPORTED_LIBRARIES: Final = frozenset(
    {"psycopg", "psycopg_pool", "psycopg2", "asyncpg", "sqlalchemy", "django"}
)


def join_transaction(
    connection: AnyConnection, *, writes_to: str | None, advice: str = ""
) -> StatementRunner:
    """Return a function that runs statements in the caller's transaction and never commits.

    ``writes_to`` names the table of ours that the statements write to. It helps to choose among a
    session's connections. Read-only callers pass None, and need no transaction.

    Raises:
        NotInTransactionError: No transaction is open.
        TypeError: The connection is asynchronous or unsupported. If unsupported, the message ends
            with ``advice``.
    """
    library, connection = _detect_library_and_unwrap(connection, advice)
    in_transaction = writes_to is not None
    match library:
        case "psycopg":
            return on_psycopg.join_transaction(connection, in_transaction=in_transaction)
        case "psycopg2":
            return on_psycopg2.join_transaction(connection, in_transaction=in_transaction)
        case "sqlalchemy":
            return on_sqlalchemy.join_transaction(connection, advice, writes_to=writes_to)
        case "django":
            return on_django.join_transaction(connection, in_transaction=in_transaction)
        case _:
            raise TypeError(
                "this connection is asynchronous: await apublish(…), testing.apublished(…), or an"
                " Inbox's aonce(…) or apurge(…) instead"
            )


async def join_transaction_async(
    connection: AnyConnection, *, writes_to: str | None, advice: str = ""
) -> AsyncStatementRunner:
    """Return a coroutine function that runs statements in the caller's async transaction."""
    library, connection = _detect_library_and_unwrap(connection, advice)
    in_transaction = writes_to is not None
    match library:
        case "async psycopg":
            return on_psycopg.join_transaction_async(connection, in_transaction=in_transaction)
        case "asyncpg":
            return on_asyncpg.join_transaction(connection, in_transaction=in_transaction)
        case "async sqlalchemy":
            return await on_sqlalchemy.join_transaction_async(
                connection, advice, writes_to=writes_to
            )
        case "django":
            raise TypeError(
                "Django's transactions are not asynchronous: put `with transaction.atomic():` and"
                " publish(…) or once(…) into a function, and await sync_to_async(function)()"
            )
        case _:
            raise TypeError(
                "this connection is not asynchronous: call publish(…), testing.published(…), or an"
                " Inbox's once(…) or purge(…) instead"
            )


def connection_string(connection: AnyConnection) -> str:
    """Return a connection's connection string, including the password."""
    library, connection = _detect_library_and_unwrap(connection)
    match library:
        case "django":
            return connection_string(on_django.driver_connection_of(connection))
        case "sqlalchemy":
            return connection_string(on_sqlalchemy.driver_connection_of(connection))
        case "async sqlalchemy":
            raise TypeError(
                "pass this function to run_sync(), as in: await conn.run_sync(testing.install)"
            )
        case "asyncpg":
            return on_asyncpg.connection_string(connection)
        case "psycopg2":
            return on_psycopg2.connection_string(connection)
        case _:
            return on_psycopg.connection_string(connection)


def database_cache_key(connection: AnyConnection) -> object:
    """Return a hashable value that identifies a connection's database."""
    library, connection = _detect_library_and_unwrap(connection)
    match library:
        case "sqlalchemy" | "async sqlalchemy":
            return on_sqlalchemy.database_cache_key(connection)
        case "django":
            return on_django.database_cache_key(connection)
        case "asyncpg":
            return on_asyncpg.database_cache_key(connection)
        case "psycopg2":
            info = connection.info
            return info.host, info.port, info.dbname
        case _:
            # Read libpq's raw bytes: connection.info would decode each value on every publish.
            libpq = connection.pgconn
            return libpq.host, libpq.port, libpq.db


def _detect_library_and_unwrap(
    handle: AnyConnection, advice: str = ""
) -> tuple[str, AnyConnection]:
    """Return the library's name and the underlying connection, or raise TypeError."""
    connection = _underlying_connection_of(handle)
    if isinstance(connection, psycopg.Connection):
        return "psycopg", connection
    if isinstance(connection, psycopg.AsyncConnection):
        return "async psycopg", connection
    library = _library_of_class(connection.__class__)
    if library is None or not _is_supported_connection(library, connection):
        raise _unsupported_connection_error(handle, advice)
    if library == "sqlalchemy" and hasattr(connection, "run_sync"):
        return "async sqlalchemy", connection
    return library, connection


def _underlying_connection_of(handle: AnyConnection) -> AnyConnection:
    """Return the connection behind a cursor, a scoped session or a pool's proxy."""
    match _library_of_class(handle.__class__):
        case "psycopg" | "psycopg2" if hasattr(handle, "fetchall"):
            return handle.connection
        case "django" if hasattr(handle, "fetchall"):
            return handle.db
        case "sqlalchemy" if hasattr(handle, "registry") and callable(handle):
            return handle()
        case "sqlalchemy" if hasattr(handle, "dbapi_connection"):
            return handle.dbapi_connection
        case _:
            return handle


def _is_supported_connection(library: str, value: AnyConnection) -> bool:
    match library:
        case "psycopg2":
            return hasattr(value, "get_transaction_status") and not value.async_
        case "asyncpg":
            return hasattr(value, "is_in_transaction")
        case "sqlalchemy":
            return hasattr(value, "in_transaction")
        case "django":
            return hasattr(value, "in_atomic_block")
        case _:
            return False


@lru_cache(maxsize=256)
def _library_of_class(kind: type) -> str | None:
    """Return the name of the supported library that defines a class or one of its bases.

    Pass ``value.__class__``, not ``type(value)``, because proxies forward that attribute.
    """
    packages = (base.__module__.partition(".")[0] for base in kind.__mro__)
    return next((package for package in packages if package in _SUPPORTED_LIBRARIES), None)


def _unsupported_connection_error(value: AnyConnection, advice: str) -> TypeError:
    kind = value.__class__
    if _library_of_class(kind) is not None:
        advice = ". Pass the connection or session that makes your change, not a pool or an engine"
    return TypeError(
        "expected a psycopg, psycopg2, asyncpg or Django connection, or an SQLAlchemy session or"
        f" connection, not {kind.__module__}.{kind.__qualname__}{advice}"
    )

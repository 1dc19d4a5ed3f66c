"""Adapter for asyncpg connections, including the proxies that its pools return.

Our statements use the connection's own statement cache, so an application that turns prepared
statements off for a pooler turns them off for us too.
"""

from pathlib import PurePath

from psycopg.conninfo import make_conninfo

from fencepost.connections.statements import (
    AnyConnection,
    AsyncStatementRunner,
    NamedSqlParameters,
    ResultRows,
    translate_for_asyncpg,
)
from fencepost.errors import NotInTransactionError


def join_transaction(connection: AnyConnection, *, in_transaction: bool) -> AsyncStatementRunner:
    """Return a function that runs statements on the connection."""
    from asyncpg import Record  # noqa: PLC0415 - not a dependency

    if in_transaction and not connection.is_in_transaction():
        raise NotInTransactionError(
            "the connection is in autocommit: call this inside `async with conn.transaction():`"
        )

    async def run_statement(statement: str, parameters: NamedSqlParameters) -> ResultRows:
        text, arguments = translate_for_asyncpg(statement, parameters)
        rows: ResultRows = await connection.fetch(text, *arguments, record_class=Record)
        return rows

    return run_statement


# asyncpg has no public API for a connection's address, so the functions below read private fields.


def database_cache_key(connection: AnyConnection) -> object:
    """Return a hashable value that identifies the connection's database."""
    try:
        return connection._addr, connection._params.database  # noqa: SLF001
    # If asyncpg's private attributes have changed, treat each connection as a separate database.
    except AttributeError:
        return connection.get_settings()


def connection_string(connection: AnyConnection) -> str:
    """Return the connection string, including the password."""
    server = connection._addr  # noqa: SLF001
    login = connection._params  # noqa: SLF001
    if isinstance(server, str):  # a Unix socket, such as /run/postgresql/.s.PGSQL.5432
        path = PurePath(server)
        server = str(path.parent), path.suffix.removeprefix(".")
    host, port = server
    return make_conninfo(
        host=host,
        port=port,
        dbname=login.database,
        user=login.user,
        password=login.password() if callable(login.password) else login.password,
    )

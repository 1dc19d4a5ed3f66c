"""Run a statement in the transaction of whatever a producer or receiver works with.

psycopg is known by its classes. SQLAlchemy and Django are known by what their objects offer, so
that neither is imported, or needed, here.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Final, TypeAlias

import psycopg
from psycopg.abc import Buffer
from psycopg.adapt import Loader
from psycopg.pq import TransactionStatus
from psycopg.rows import tuple_row

from fencepost.errors import NotInTransactionError

Parameters: TypeAlias = Mapping[str, object]
Rows: TypeAlias = Sequence[Sequence[Any]]
Run: TypeAlias = Callable[[str, Parameters], Rows]
AsyncRun: TypeAlias = Callable[[str, Parameters], Awaitable[Rows]]

_ACCEPTED: Final = (
    "a psycopg connection, an SQLAlchemy Session or Connection on psycopg,"
    " or a Django connection to PostgreSQL"
)


def join(
    connection: Any,  # noqa: ANN401  # it may come from a library that is not here
    *,
    advice: str = "",
    in_transaction: bool = True,
) -> Run:
    """Find out how to run statements in the caller's transaction.

    Args:
        connection: what the caller works with.
        advice: what to do with the connection of another driver, for the message.
        in_transaction: False: for statements that only read, there need not be one.

    Returns:
        A function of statement and named parameters; it never commits. Its statements are not
        prepared on the server: behind a pooler, the next transaction may get another connection,
        which does not have them.

    Raises:
        NotInTransactionError: there is no transaction to belong to.
        TypeError: it is nothing that this knows, or is asynchronous.
    """
    if isinstance(connection, psycopg.Connection):
        return _join_psycopg(connection, in_transaction=in_transaction)
    if isinstance(connection, psycopg.AsyncConnection) or _is_async_sqlalchemy(connection):
        raise TypeError(
            "this connection is asynchronous: await apublish(…), or aonce(…) of an Inbox, instead"
        )
    if _is_of("sqlalchemy", connection):
        return _join_sqlalchemy(connection, advice, in_transaction=in_transaction)
    if _is_of("django", connection) and hasattr(connection, "in_atomic_block"):
        return _join_django(connection, in_transaction=in_transaction)
    raise TypeError(f"this takes {_ACCEPTED}, not {_name(connection)}{advice}")


async def join_async(
    connection: Any,  # noqa: ANN401  # as for join
    *,
    advice: str = "",
) -> AsyncRun:
    """Do what ``join`` does for an asynchronous connection."""
    if _is_async_sqlalchemy(connection):
        run = await connection.run_sync(lambda sync: join(sync, advice=advice))

        async def run_bridged(statement: str, parameters: Parameters) -> Rows:
            rows: Rows = await connection.run_sync(lambda _: run(statement, parameters))
            return rows

        return run_bridged
    if not isinstance(connection, psycopg.AsyncConnection):
        raise TypeError(
            "this takes an asynchronous psycopg connection, or an SQLAlchemy AsyncSession or"
            f" AsyncConnection on psycopg, not {_name(connection)}{advice}"
        )
    _require_transaction(connection)

    async def run_here(statement: str, parameters: Parameters) -> Rows:
        async with psycopg.AsyncCursor(connection, row_factory=tuple_row) as cursor:
            _decode_text(cursor)
            await cursor.execute(statement.encode(), parameters, prepare=False)
            return await cursor.fetchall()

    return run_here


def address(connection: Any) -> str:  # noqa: ANN401  # as for join
    """Return the connection string, with its password, of what ``join`` takes."""
    driver = connection
    if _is_of("django", connection):
        connection.ensure_connection()
        driver = connection.connection
    elif _is_of("sqlalchemy", connection):
        bound = connection.connection() if callable(connection.connection) else connection
        driver = bound.connection.driver_connection
    info = driver.info
    return psycopg.conninfo.make_conninfo(**info.get_parameters() | {"password": info.password})


def sqlstate(error: Exception) -> str | None:
    """Return the SQLSTATE below an error of the driver, SQLAlchemy or Django.

    None for other errors, and for those that a function in the database raised.
    """
    refusal = getattr(error, "orig", None) or error.__cause__ or error
    if getattr(getattr(refusal, "diag", None), "context", None):
        return None
    state = getattr(refusal, "sqlstate", None) or getattr(refusal, "pgcode", None)
    return None if state is None else str(state)


def database_of(connection: Any) -> object:  # noqa: ANN401  # as for join
    """Return what tells a connection's database from others that this process works with."""
    if _is_of("sqlalchemy", connection):
        return getattr(connection, "get_bind", lambda: connection)().engine.url
    if _is_of("django", connection):
        return connection.settings_dict["HOST"], connection.settings_dict["NAME"]
    return connection.info.host, connection.info.port, connection.info.dbname


def _join_psycopg(connection: psycopg.Connection[Any], *, in_transaction: bool) -> Run:
    if in_transaction:
        _require_transaction(connection)

    def run(statement: str, parameters: Parameters) -> Rows:
        # A cursor of our own: the connection may be set to make others, with other rows.
        with psycopg.Cursor(connection, row_factory=tuple_row) as cursor:
            _decode_text(cursor)
            return cursor.execute(statement.encode(), parameters, prepare=False).fetchall()

    return run


class _Utf8Loader(Loader):
    def load(self, data: Buffer) -> str:
        return bytes(data).decode()


def _decode_text(cursor: psycopg.Cursor[Any] | psycopg.AsyncCursor[Any]) -> None:
    """Make this cursor return text as ``str``: under SQL_ASCII psycopg would return bytes."""
    if cursor.connection.info.encoding == "ascii":
        cursor.adapters.register_loader("text", _Utf8Loader)


def _require_transaction(
    connection: psycopg.Connection[Any] | psycopg.AsyncConnection[Any],
) -> None:
    """Without autocommit psycopg begins a transaction by itself; with it, somebody must have."""
    if connection.autocommit and connection.info.transaction_status is TransactionStatus.IDLE:
        raise NotInTransactionError(
            "the connection is in autocommit: call this inside `with conn.transaction():`"
        )


def _join_sqlalchemy(
    bound: Any,  # noqa: ANN401  # a Session, scoped_session or Connection
    advice: str,
    *,
    in_transaction: bool,
) -> Run:
    if hasattr(bound, "registry") and callable(bound):
        bound = bound()
    if hasattr(bound, "get_bind"):
        if not bound.in_transaction() and not getattr(bound, "autobegin", True):
            raise NotInTransactionError("the session has no transaction: call session.begin()")
        bound = bound.connection()
    if not hasattr(bound, "exec_driver_sql"):
        raise TypeError(f"this takes {_ACCEPTED}, not {_name(bound)}")
    if (bound.dialect.name, bound.dialect.paramstyle) != ("postgresql", "pyformat"):
        raise TypeError(
            f"this needs SQLAlchemy on psycopg, not on {bound.dialect.name}+{bound.dialect.driver}"
            f"{advice}"
        )
    if in_transaction and bound.connection.driver_connection.autocommit:
        raise NotInTransactionError(
            "the engine is in AUTOCOMMIT: use a connection with another isolation level"
        )

    def run(statement: str, parameters: Parameters) -> Rows:
        with _nothing_prepared(bound.connection.driver_connection):
            rows: Rows = bound.exec_driver_sql(statement, parameters).fetchall()
            return rows

    return run


def _join_django(
    connection: Any,  # noqa: ANN401  # a database wrapper, or its proxy
    *,
    in_transaction: bool,
) -> Run:
    if connection.vendor != "postgresql":
        raise TypeError(f"this needs Django on PostgreSQL, not on {connection.vendor}")
    if in_transaction and not connection.in_atomic_block and connection.get_autocommit():
        raise NotInTransactionError(
            "Django has no transaction here: call this inside `with transaction.atomic():`"
        )

    def run(statement: str, parameters: Parameters) -> Rows:
        with connection.cursor() as cursor, _nothing_prepared(connection.connection):
            cursor.execute(statement, parameters)
            rows: Rows = cursor.fetchall()
            return rows

    return run


@contextmanager
def _nothing_prepared(driver: Any) -> Iterator[None]:  # noqa: ANN401  # psycopg's, or psycopg2's
    """Do what ``prepare=False`` does, for a cursor of a library that has no such parameter."""
    threshold = getattr(driver, "prepare_threshold", None)
    if threshold is None:
        yield
        return
    driver.prepare_threshold = None
    try:
        yield
    finally:
        driver.prepare_threshold = threshold


def _is_async_sqlalchemy(connection: Any) -> bool:  # noqa: ANN401  # likewise
    """Tell an AsyncSession or AsyncConnection by its bridge to the synchronous one."""
    return _is_of("sqlalchemy", connection) and hasattr(connection, "run_sync")


def _is_of(library: str, thing: object) -> bool:
    """Tell whether a class of ``thing``, or one that it derives from, is the library's."""
    return any(kind.__module__.partition(".")[0] == library for kind in type(thing).__mro__)


def _name(thing: object) -> str:
    return f"{type(thing).__module__}.{type(thing).__qualname__}"

"""Chooses the connection of an SQLAlchemy session that an event is written on.

A session has a transaction on each engine that it uses, and commits them one by one in no fixed
order. So an event is atomic with a change only if both are on the same connection.

SQLAlchemy has no public API for a session's open connections or for where a flush would go, so this
module uses a few private fields.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import cache
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakSet

from fencepost.connections.on_psycopg import disable_prepared_statements
from fencepost.connections.statements import AnyConnection
from fencepost.errors import NotInTransactionError

log = logging.getLogger(__name__)

WHAT_TO_USE_ADVICE: Final = (
    "in place of the session, pass the connection that makes your change, as in"
    ' session.connection(bind_arguments={"bind": engine}); of an async engine, give its sync_engine'
)
# A transaction gets an id when it first changes or locks a row, and that lock only for a change.
_HAS_WRITTEN_AND_HAS_TABLE_SQL: Final = """
SELECT txid_current_if_assigned() IS NOT NULL
       AND ({row_locks_count}
            OR EXISTS (SELECT FROM pg_catalog.pg_locks, pg_catalog.pg_class c
                        WHERE pid = pg_backend_pid() AND mode = 'RowExclusiveLock'
                          AND c.oid = relation AND c.relkind <> 'S')),
       EXISTS (SELECT FROM pg_catalog.pg_class
                WHERE relname = '{table}' AND has_schema_privilege(relnamespace, 'USAGE'))
"""

_bind_by_transaction: Final[WeakKeyDictionary[object, AnyConnection]] = WeakKeyDictionary()
_warned_engines: Final[WeakSet[object]] = WeakSet()


def connection_for_writing(session: AnyConnection, table: str) -> AnyConnection:
    """Return the connection on which to write to ``table``. A transaction's first call chooses."""
    if bind := _chosen_bind(session) or _only_bind(session):
        return _connect(session, bind)
    connection = _connect(session, _choose_bind(session, table))
    _bind_by_transaction[session.get_transaction()] = connection
    return connection


def connection_for_reading(session: AnyConnection) -> AnyConnection:
    """Return the connection that the session published on, or else its default one for writes."""
    return _connect(session, current_bind(session))


def current_bind(session: AnyConnection) -> AnyConnection:
    """Return the engine or connection that ``connection_for_reading`` uses, without connecting."""
    return _chosen_bind(session) or _only_bind(session) or _default_write_bind(session)


def is_routed(session: AnyConnection) -> bool:
    """Return whether ``connection_for_writing`` had to choose in the current transaction."""
    return _chosen_bind(session) is not None


def _chosen_bind(session: AnyConnection) -> AnyConnection | None:
    transaction = session.get_transaction()
    return transaction and _bind_by_transaction.get(transaction)


def _connect(session: AnyConnection, bind: AnyConnection) -> AnyConnection:
    # Ask the session even for a connection that is open: it sets savepoints on first use.
    return session.connection(bind_arguments={"bind": bind})


def _only_bind(session: AnyConnection) -> AnyConnection | None:
    """Return the session's engine or connection, if it is known to have no other."""
    # Not __module__, which an application's wrapper may have copied.
    match getattr(session.get_bind, "__globals__", {}).get("__name__"):
        case "sqlalchemy.orm.session":
            # Before SQLAlchemy 2.1, `binds` is private.
            by_model = session.binds if hasattr(session, "binds") else session._Session__binds  # noqa: SLF001
            binds = {session.bind, *by_model.values()} - {None}
        case "flask_sqlalchemy.session":
            binds = set(session._db.engines.values())  # noqa: SLF001
        case _:
            return None
    if len(binds) != 1:
        return None
    (bind,) = binds
    return bind if _uses_only(session, bind) else None


def _uses_only(session: AnyConnection, bind: AnyConnection) -> bool:
    # A single statement can name another engine, in its bind_arguments.
    return all(connection.engine is bind.engine for connection in _open_connections(session))


def _open_connections(session: AnyConnection) -> set[AnyConnection]:
    transaction = session.get_transaction()
    if transaction is None:
        return set()
    return {entry[0] for entry in transaction._connections.values()}  # noqa: SLF001


def _choose_bind(session: AnyConnection, table: str) -> AnyConnection:
    """Return the only writing connection that has the table, or else the default bind."""
    about_to_write = {_connect(session, bind) for bind in _binds_of_unflushed_objects(session)}
    with suppress(NotInTransactionError):
        default = _default_write_bind(session)
        # Save the queries if they can change neither the choice nor the warning.
        is_quiet = session.twophase or default.engine in _warned_engines
        if is_quiet and _uses_only(session, default):
            return default
    writers = [
        connection
        for connection in _open_connections(session)
        if _writes_beside(
            session, connection, table, is_about_to_write=connection in about_to_write
        )
    ]
    if len(writers) == 1:
        return writers[0]
    default = _default_write_bind(session)
    # A two-phase session commits all of its connections or none, so it needs no warning.
    if not session.twophase and default.engine not in _warned_engines:
        _warned_engines.add(default.engine)
        log.warning(
            "This session may have several engines, so Fencepost uses its default one for writes."
            " A change through another engine is not atomic with that. To choose: %s.",
            WHAT_TO_USE_ADVICE,
        )
    return default


def _writes_beside(
    session: AnyConnection, connection: AnyConnection, table: str, *, is_about_to_write: bool
) -> bool:
    """Return whether a connection has a change in an open transaction, and has the table."""
    if connection.dialect.name != "postgresql" or connection.connection.dbapi_connection.autocommit:
        return False
    row_locks_count = not _is_reader(session, connection)
    query = _HAS_WRITTEN_AND_HAS_TABLE_SQL.format(table=table, row_locks_count=row_locks_count)
    driver = connection.connection.driver_connection
    is_psycopg = connection.dialect.driver == "psycopg"
    with disable_prepared_statements(driver) if is_psycopg else nullcontext():
        has_written, has_table = connection.exec_driver_sql(query).one()
    return bool(has_table and (has_written or is_about_to_write))


def _is_reader(session: AnyConnection, connection: AnyConnection) -> bool:
    """Return whether the session parts reads from writes, and this is not its writer."""
    with suppress(Exception):  # an application's get_bind can fail in any way without a model
        writer = _default_write_bind(session).engine
        reader = session.get_bind(None, clause=_sample_table().select()).engine
        return writer not in {reader, connection.engine}
    return False


def _binds_of_unflushed_objects(session: AnyConnection) -> set[AnyConnection]:
    """Return where the next flush writes. This does not flush: the objects may be incomplete."""
    from sqlalchemy.orm import object_mapper  # noqa: PLC0415 - not a dependency

    objects = [*session.new, *session.deleted, *filter(session.is_modified, session.dirty)]
    with _as_if_flushing(session):
        if choose_shard := session.connection_callable:
            return {choose_shard(object_mapper(each).base_mapper, each) for each in objects}
        mappers = {object_mapper(each).base_mapper for each in objects}
        return {session.get_bind(mapper) for mapper in mappers}


def _default_write_bind(session: AnyConnection) -> AnyConnection:
    """Return where the session sends a write to a table that it has no rule for."""
    try:
        with _as_if_flushing(session):
            with suppress(Exception):  # a router may know every table but ours
                # An UPDATE, since some routers ignore INSERT.
                return session.get_bind(None, clause=_sample_table().update())
            return session.get_bind()
    except Exception as error:  # an application's get_bind can fail in any way without a model
        raise NotInTransactionError(
            f"the session has no default engine for writes: {WHAT_TO_USE_ADVICE}"
        ) from error


@cache
def _sample_table() -> Any:  # noqa: ANN401 - SQLAlchemy is not a dependency
    """Return a table for statements that are routed, but never run."""
    from sqlalchemy import MetaData, Table  # noqa: PLC0415 - not a dependency

    return Table("webhook_events", MetaData())


@contextmanager
def _as_if_flushing(session: AnyConnection) -> Iterator[None]:
    """Set the flag by which ``get_bind`` recognises a flush, as SQLAlchemy's manual shows."""
    was_flushing = session._flushing  # noqa: SLF001
    session._flushing = True  # noqa: SLF001
    try:
        yield
    finally:
        session._flushing = was_flushing  # noqa: SLF001

"""Finds the connection that carries an SQLAlchemy session's change.

A session has a transaction on each engine that it uses, and commits them one by one in no fixed
order. So an event is atomic with a change only if both are on the same connection.

SQLAlchemy has no public API for a session's open connections or for where a flush would go, so this
module uses a few private fields.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from functools import cache
from typing import Final

from fencepost.connections.on_psycopg import disable_prepared_statements
from fencepost.connections.statements import HAS_WRITTEN_SQL, AnyConnection
from fencepost.errors import NotInTransactionError

WHAT_TO_USE_ADVICE: Final = (
    "in place of the session, pass the connection that makes your change, as in"
    ' session.connection(bind_arguments={"bind": engine}); of an async engine, give its sync_engine'
)
_GUARD_INFO_KEY: Final = "fencepost.commit_guard"


def connection_for_writing(session: AnyConnection) -> AnyConnection:
    """Return the connection that carries the session's change, or raise NotInTransactionError.

    If the session can use several, its commit is refused should another one write too, unless it
    commits in two phases.
    """
    if guard := _guard_of(session):
        return _connect(session, guard.joined)
    if bind := _only_bind(session):
        return _connect(session, bind)
    connection = _connect(session, _find_writer(session))
    _CommitGuard(session, connection).install()
    return connection


def connection_for_reading(session: AnyConnection) -> AnyConnection:
    """Return the connection that the session published on, or else its default one for writes."""
    return _connect(session, current_bind(session))


def current_bind(session: AnyConnection) -> AnyConnection:
    """Return the engine or connection that ``connection_for_reading`` uses, without connecting."""
    if guard := _guard_of(session):
        return guard.joined
    return _only_bind(session) or _default_write_bind(session)


def is_routed(session: AnyConnection) -> bool:
    """Return whether ``connection_for_writing`` had to choose in the current transaction."""
    return _guard_of(session) is not None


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
    # A single statement can name another engine, in its bind_arguments.
    for connection in _open_connections(session):
        if connection.engine is not bind.engine:
            return None
    return bind


def _open_connections(session: AnyConnection) -> set[AnyConnection]:
    transaction = session.get_transaction()
    if transaction is None:
        return set()
    return {entry[0] for entry in transaction._connections.values()}  # noqa: SLF001


def _find_writer(session: AnyConnection) -> AnyConnection:
    """Return the bind that has written or is about to, or else the default one for writes."""
    if session.twophase:  # all its connections commit or none, so the default one will do
        with suppress(NotInTransactionError):
            return _default_write_bind(session)
    unflushed = [*session.new, *session.deleted, *filter(session.is_modified, session.dirty)]
    writers = {_connect(session, bind) for bind in _binds_of_objects(session, unflushed)}
    writers |= _flushed_in_autocommit(session)
    others = _open_connections(session) - writers
    if not writers and len(others) == 1:
        # Save a round trip if the answer is the same whether or not this connection has written.
        (only,) = others
        with suppress(NotInTransactionError):
            if _default_write_bind(session).engine is only.engine:
                return only
    writers.update(filter(_has_written, others))
    if len(writers) > 1:
        raise NotInTransactionError(
            f"the session writes through several connections: {WHAT_TO_USE_ADVICE}"
        )
    return writers.pop() if writers else _default_write_bind(session)


def _flushed_in_autocommit(session: AnyConnection) -> set[AnyConnection]:
    """Return the connections in autocommit that a flush has used. They show no open change."""
    candidates = {
        connection
        for connection in _open_connections(session)
        if getattr(connection.connection.dbapi_connection, "autocommit", False) is True
    }
    if not candidates:
        return set()
    transaction = session.get_transaction()
    states = [*transaction._new, *transaction._dirty, *transaction._deleted]  # noqa: SLF001
    binds = _binds_of_objects(session, [state.obj() for state in states if state.obj()])
    engines = {bind.engine for bind in binds}
    return {connection for connection in candidates if connection.engine in engines}


def _binds_of_objects(session: AnyConnection, objects: Sequence[object]) -> set[AnyConnection]:
    """Return where a flush writes these objects. This does not flush: they may be incomplete."""
    from sqlalchemy.orm import object_mapper  # noqa: PLC0415 - not a dependency

    with _as_if_flushing(session):
        if choose_shard := session.connection_callable:
            return {choose_shard(object_mapper(each).base_mapper, each) for each in objects}
        mappers = {object_mapper(each).base_mapper for each in objects}
        return {session.get_bind(mapper) for mapper in mappers}


def _default_write_bind(session: AnyConnection) -> AnyConnection:
    """Return where the session sends a write to a table that it has no rule for."""
    try:
        with _as_if_flushing(session):
            return session.get_bind(None, clause=_sample_write())
    except Exception as error:  # an application's get_bind can fail in any way without a model
        raise NotInTransactionError(
            f"the session has no default engine for writes: {WHAT_TO_USE_ADVICE}"
        ) from error


@cache
def _sample_write() -> object:
    """Return a statement to route, never to run: an UPDATE, since some routers ignore INSERT."""
    from sqlalchemy import MetaData, Table  # noqa: PLC0415 - not a dependency

    return Table("webhook_events", MetaData()).update()


@contextmanager
def _as_if_flushing(session: AnyConnection) -> Iterator[None]:
    """Set the flag by which ``get_bind`` recognises a flush, as SQLAlchemy's manual shows."""
    was_flushing = session._flushing  # noqa: SLF001
    session._flushing = True  # noqa: SLF001
    try:
        yield
    finally:
        session._flushing = was_flushing  # noqa: SLF001


def _has_written(connection: AnyConnection) -> bool:
    """Return whether a connection has uncommitted changes, and True if it cannot tell."""
    driver = connection.connection.driver_connection
    if connection.dialect.name != "postgresql":
        return bool(getattr(driver, "in_transaction", True))  # SQLite begins with the first write
    is_psycopg = connection.dialect.driver == "psycopg"
    with disable_prepared_statements(driver) if is_psycopg else nullcontext():
        return bool(connection.exec_driver_sql(HAS_WRITTEN_SQL).scalar())


def _guard_of(session: AnyConnection) -> _CommitGuard | None:
    guard: _CommitGuard | None = session.info.get(_GUARD_INFO_KEY)
    # Compare the transaction, because a session may begin with a copy of another one's info.
    return guard if guard and guard.transaction is session.get_transaction() else None


class _CommitGuard:
    """Refuses a session's commit if a connection other than the joined one has written.

    The check runs when the first connection is about to commit. The session's ``before_commit``
    would be too early: the last flush and the application's own listeners come after it.
    """

    def __init__(self, session: AnyConnection, joined: AnyConnection) -> None:
        self.joined = joined
        self.transaction = session.get_transaction()
        self._session = session
        self._watched: set[AnyConnection] = set()
        self._has_passed = False

    def install(self) -> None:
        """Watch the session's connections, now and later, until its transaction ends."""
        from sqlalchemy import event  # noqa: PLC0415 - not a dependency

        self._session.info[_GUARD_INFO_KEY] = self
        # SQLAlchemy adds a function only once, however many transactions a session has.
        event.listen(self._session, "after_begin", _watch_new_connection)
        event.listen(self._session, "after_transaction_end", _remove_finished_guard)
        self.watch_connections()

    def watch_connections(self) -> None:
        """Listen for the commit of each open connection, once there are several."""
        from sqlalchemy import event  # noqa: PLC0415 - not a dependency

        connections = _open_connections(self._session)
        if len(connections) > 1 and not self._session.twophase:
            for connection in connections - self._watched:
                event.listen(connection, "commit", self._check_before_commit)
            self._watched = connections

    def remove(self) -> None:
        """Stop listening, since a connection that the application opened outlives the session."""
        from sqlalchemy import event  # noqa: PLC0415 - not a dependency

        del self._session.info[_GUARD_INFO_KEY]
        for connection in self._watched:
            event.remove(connection, "commit", self._check_before_commit)

    def _check_before_commit(self, committing: AnyConnection) -> None:
        if self._has_passed:
            return
        try:
            if any(map(_has_written, self._watched - {self.joined})):
                raise NotInTransactionError(
                    "nothing was committed, because the session wrote through another connection"
                    f" than the one that publish or Inbox used: {WHAT_TO_USE_ADVICE}"
                )
            self._has_passed = True
        finally:
            # SQLAlchemy takes a failed commit for the transaction's end, and would return this
            # connection to the pool without a rollback.
            if not self._has_passed and not committing.invalidated:
                committing.connection.rollback()


def _watch_new_connection(session: AnyConnection, *_: object) -> None:
    if guard := _guard_of(session):
        guard.watch_connections()


def _remove_finished_guard(session: AnyConnection, transaction: object) -> None:
    guard = session.info.get(_GUARD_INFO_KEY)
    if guard and guard.transaction is transaction:
        guard.remove()

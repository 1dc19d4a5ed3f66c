"""Adapter for Django's connections, on psycopg or psycopg2."""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any, Final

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

log = logging.getLogger(__name__)

IGNORE_TEST_ATOMIC_ENV_VAR: Final = "_FENCEPOST_STRICT_TESTS"
"""Environment variable that stops a TestCase's own transaction from counting as the caller's.

``testing.install`` sets it, and the processes of parallel tests inherit it.
"""

_GUARD_ATTRIBUTE: Final = "_fencepost_commit_guard"
_WRITE_PATTERN: Final = re.compile(r"\s*(INSERT|UPDATE|DELETE|MERGE)\b", re.IGNORECASE)
# A transaction holds such a lock on each table that it has written to, by whatever statement.
_WRITTEN_TABLES_SQL: Final = """
SELECT c.relname FROM pg_catalog.pg_locks l JOIN pg_catalog.pg_class c ON c.oid = l.relation
 WHERE l.pid = pg_backend_pid() AND l.mode ~ 'Exclusive' AND c.relkind IN ('r', 'p', 'f')
"""
_TABLES_OF_PUBLISH_AND_INBOX: Final = frozenset({
    "webhook_events", "webhook_payloads", "webhook_references", "webhook_outbox",
    "webhook_tenant_outbox", "webhook_idempotency_keys", "webhook_tenant_idempotency_keys",
    "fencepost_outbox", "webhook_inbox",
})  # fmt: skip


def join_transaction(connection: AnyConnection, *, in_transaction: bool) -> StatementRunner:
    """Return a function that runs statements through Django's cursors."""
    _require_postgresql(connection)
    if in_transaction:
        others = _other_possible_databases(connection)
        if others:
            _require_change_on_default_database(connection, others)
        _require_transaction(connection)
        if others and not hasattr(connection, _GUARD_ATTRIBUTE):
            _CommitGuard().install(others)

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


def _other_possible_databases(connection: AnyConnection) -> list[AnyConnection]:
    """Return the other connections on which the caller's change may be.

    ``django.db.connection`` is the default database wherever the change goes.
    ``connections[alias]`` and a cursor are the caller's own choice, and are not checked.
    """
    from django import db  # type: ignore[import-untyped]  # noqa: PLC0415 - not a dependency

    if connection is not db.connection:
        return []
    default = db.connections[db.DEFAULT_DB_ALIAS]
    return [each for each in db.connections.all() if each is not default]


def _require_change_on_default_database(
    connection: AnyConnection, others: list[AnyConnection]
) -> None:
    routed = _aliases_that_routers_write_to()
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
    """Return whether a connection has uncommitted changes. Only PostgreSQL can tell."""
    if connection.vendor != "postgresql":
        return False
    ((has_written,),) = join_transaction(connection, in_transaction=False)(HAS_WRITTEN_SQL, {})
    return bool(has_written)


def _can_be_asked(connection: AnyConnection) -> bool:
    """Return whether a connection is in a transaction of PostgreSQL that has not failed."""
    if connection.vendor != "postgresql" or not connection.connection or connection.needs_rollback:
        return False
    status = connection.connection.info.transaction_status
    return bool(status == psycopg.pq.TransactionStatus.INTRANS)


def _has_only_test_transaction(connection: AnyConnection) -> bool:
    # Django sets the private flag _from_testcase on the atomic blocks that a TestCase opens.
    blocks = getattr(connection, "atomic_blocks", ())
    is_of_test = blocks and getattr(blocks[-1], "_from_testcase", False)
    return bool(is_of_test and connection.settings_dict["AUTOCOMMIT"])


class _CommitGuard:
    """Notices that the default database has only the event, and another one the later change.

    Only a commit shows that: until then, the other write may be a log entry that precedes the real
    change. Django has no hook before a commit, so this wraps methods of this thread's connections
    until the default one's transaction ends.
    """

    def __init__(self) -> None:
        from django import db  # noqa: PLC0415 - not a dependency

        self._default = db.connections[db.DEFAULT_DB_ALIAS]
        self._written: set[AnyConnection] = set()
        # The other connections whose transaction was open at the first publish, and still is.
        self._open: set[AnyConnection] = set()
        self._rolled_back: set[AnyConnection] = set()
        self._undo = ExitStack()

    def install(self, others: list[AnyConnection]) -> None:
        """Watch the other connections' statements, and the end of each open transaction."""
        self._set_attribute(self._default, _GUARD_ATTRIBUTE, self)
        for other in others:
            # Not last, because an application's `with execute_wrapper()` removes the last one.
            other.execute_wrappers.insert(0, self._note_write)
            self._undo.callback(other.execute_wrappers.remove, self._note_write)
        self._open.update(filter(_has_own_transaction, others))
        for connection in (self._default, *self._open):
            for name in ("commit", "rollback", "close"):
                end = partial(self._end_transaction, connection, name, getattr(connection, name))
                self._set_attribute(connection, name, end)

    def _set_attribute(self, connection: AnyConnection, name: str, value: object) -> None:
        attributes = connection.__dict__
        if name in attributes:
            self._undo.callback(attributes.update, {name: attributes[name]})
        else:
            self._undo.callback(attributes.pop, name, None)
        attributes[name] = value

    def _note_write(
        self,
        execute: Callable[..., object],
        sql: object,
        params: object,
        many: object,
        context: dict[str, Any],
    ) -> object:
        result = execute(sql, params, many, context)
        if isinstance(sql, str) and _WRITE_PATTERN.match(sql):
            self._written.add(context["connection"])
        return result

    def _end_transaction(
        self, connection: AnyConnection, name: str, end: Callable[[], None]
    ) -> None:
        try:
            self._ask_open_transactions()
            if name == "commit":
                self._check_before_commit(connection)
            elif connection in self._open & self._written:
                self._rolled_back.add(connection)
            end()
        finally:
            self._open.discard(connection)
            if connection is self._default:
                self._undo.close()

    def _ask_open_transactions(self) -> None:
        """Prefer what the server knows to the first words of statements."""
        from django import db  # noqa: PLC0415 - not a dependency

        for other in filter(_can_be_asked, self._open):
            with suppress(db.Error):  # the end of its transaction reports a lost connection
                if _has_written(other):
                    self._written.add(other)
                else:
                    self._written.discard(other)

    def _check_before_commit(self, committing: AnyConnection) -> None:
        written = self._written
        if committing is not self._default:
            written = written & self._open & {committing}
        if not written or not self._has_only_events():
            return
        alias = min(each.alias for each in written)
        problem = (
            f"publish or Inbox used the default database, but your only change is in {alias!r}:"
            f' pass connections["{alias}"] inside `with transaction.atomic(using="{alias}"):`, or'
            ' connections["default"] if the two need not be atomic'
        )
        if not written <= self._open | self._rolled_back:
            # The change may have committed already, and then refusing would lose its event.
            log.warning("%s", problem)
            return
        for connection in (self._default, *written & self._open):
            if connection.in_atomic_block:
                connection.set_rollback(True)
            else:
                connection.rollback()
        raise NotInTransactionError(f"the transaction was rolled back, because {problem}")

    def _has_only_events(self) -> bool:
        """Return whether the default database will commit just the rows of publish or Inbox."""
        if not _can_be_asked(self._default):
            return False
        run = join_transaction(self._default, in_transaction=False)
        tables = {name for (name,) in run(_WRITTEN_TABLES_SQL, {})}
        return bool(tables) and tables <= _TABLES_OF_PUBLISH_AND_INBOX

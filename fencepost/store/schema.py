"""Migrations, the schema version check, and the guards generated from the state machine.

Alembic and SQLAlchemy take 30 MB, so only the functions that migrate import them.
"""

from __future__ import annotations

import re
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from functools import cache, partial
from typing import Any, cast

import psycopg
from psycopg import Connection, sql

from fencepost.deliveries.states import FINISHED, HELD, INITIAL, WAITING, Fact, State, legal_moves
from fencepost.errors import SchemaError
from fencepost.resources import resource
from fencepost.store import connections, rights
from fencepost.store.connections import connect_as_login, errors_as_ours, prepare_for_migration
from fencepost.store.lists import fetch_value

ROLES = rights.ROLES

_LOCK = 0x66656E6365  # "fence": one migration at a time in one database
_INDEX = re.compile(r"^CREATE INDEX (\w+) ON (\w+)([^;]+);", re.MULTILINE)
_IS_VALID = "SELECT indisvalid FROM pg_index WHERE indexrelid = to_regclass(%(name)s)"
# These versions send a heartbeat every third of a lease, and count a worker as gone after a minute.
_UNSUPPORTED_WORKERS = """
    SELECT worker_id, version FROM webhook_workers
     WHERE left(version, 4) IN ('0.1.', '0.2.', '0.3.') AND state <> 'stopped'
       AND beat_at > fencepost_now() - interval '1 minute'
     ORDER BY worker_id"""


def migrate(url: str, schema: str = "public", *, patience: timedelta = timedelta(minutes=1)) -> str:
    """Create or upgrade the schema and return its revision.

    Creates missing roles and grants them to the login, so a small installation needs only one. It
    is safe to rerun, after a failure or from an older version that the schema still supports.

    Args:
        url: a direct connection, not a pooler. If it lacks rights, the error names them.
        schema: created if missing.
        patience: how long to wait for another migration, or to retry a table lock.

    Raises:
        DatabaseUnavailableError: the server is unreachable.
        SchemaError: the migration cannot run; the message explains why.
    """
    with errors_as_ours(), connect_as_login(url) as conn:
        if conn.info.server_version < 150000:  # noqa: PLR2004 - the form libpq gives it in
            raise SchemaError("Fencepost needs PostgreSQL 15 or later.")
        if connections.is_lent(conn):
            raise SchemaError(
                "A migration cannot run through a pooler; set FENCEPOST_DATABASE_URL to the"
                " database's own address for it."
            )
        prepare_for_migration(conn)
        _lock(conn, patience)
        rights.prepare(conn, schema)
        try:
            return _upgrade(url, schema, patience)
        except psycopg.errors.InsufficientPrivilege as error:
            raise SchemaError(
                f"The role fencepost_owner lacks a right ({error.diag.message_primary}). It must"
                f" own all of Fencepost's objects in the schemas {schema} and"
                f" {connections.views_of(schema)}; a restore with --no-owner gives them away."
            ) from error


@cache
def head() -> str:
    """Return the revision that this version needs. Each file's name begins with its revision."""
    files = (resource("migrations") / "versions").glob("[0-9]*.py")
    latest = max((file.name.partition("_")[0] for file in files), default=None)
    if latest is None:
        raise SchemaError("The migrations are missing from this installation.")
    return latest


def revision(conn: Connection[Any]) -> str | None:
    """Return the database's revision, or None if it was never migrated."""
    if fetch_value(conn, "SELECT to_regclass('fencepost_schema_version')") is None:
        return None
    return fetch_value(conn, "SELECT version_num FROM fencepost_schema_version")


def check_revision(conn: Connection[Any]) -> None:
    """Raise SchemaError if the schema is missing, too old or too new for this version.

    A newer schema is fine unless a breaking revision has raised ``serves_from`` above ours.
    """
    current, needed = revision(conn), head()
    if current is None:
        raise SchemaError(
            "This database has no Fencepost schema of this name; check FENCEPOST_SCHEMA, or run"
            " `fencepost migrate`."
        )
    if current < needed:
        raise SchemaError(f"The schema is at {current}, this version needs {needed};"
                          " run `fencepost migrate`.")  # fmt: skip
    if current == needed:
        return
    row = conn.execute("SELECT serves_from FROM fencepost_schema_version").fetchone()
    if row is not None and row[0] > needed:
        raise SchemaError(f"The schema is at {current} and serves versions from {row[0]} on,"
                          f" but this one is {needed}; upgrade Fencepost.")  # fmt: skip


def _lock(conn: Connection[Any], patience: timedelta) -> None:
    """Take the lock that serializes migrations."""
    conn.execute("SELECT set_config('lock_timeout', %s, false)", (connections.in_words(patience),))
    # A waiting statement would hold a snapshot, which the other's CREATE INDEX CONCURRENTLY awaits.
    until = time.monotonic() + patience.total_seconds()
    while not fetch_value(conn, "SELECT pg_try_advisory_lock(%(key)s)", {"key": _LOCK}):
        if time.monotonic() > until:
            raise SchemaError(
                "Another `fencepost migrate` is running on this database; run this one again when"
                " it has finished."
            )
        threading.Event().wait(0.1)


def _upgrade(url: str, schema: str, patience: timedelta) -> str:
    """Run the revisions as the owner role, so that it owns every object."""
    from alembic import command
    from alembic.config import Config
    from sqlalchemy import create_engine, make_url, pool, text

    def open_connection() -> Connection[Any]:
        conn = connect_as_login(url)
        prepare_for_migration(conn)
        conn.autocommit = False
        return conn

    engine = create_engine(
        make_url("postgresql+psycopg://"), creator=open_connection, poolclass=pool.NullPool
    )
    quoted = '"' + schema.replace('"', '""') + '"'
    with _driver_errors(), engine.connect() as connection:
        connection.execute(text("SET ROLE fencepost_owner"))
        connection.execute(text(f"SET search_path = {quoted}, pg_temp"))
        connection.commit()
        raw: Any = connection.connection.driver_connection
        current = revision(raw)
        if current is not None and current > head():
            check_revision(raw)
            return current
        if current is not None:
            _check_workers(raw)
        connection.commit()
        config = Config()
        config.set_main_option("script_location", str(resource("migrations")).replace("%", "%%"))
        config.attributes.update(connection=connection, schema=schema)
        _retry_locks(partial(command.upgrade, config, "head"), connection.rollback, patience)
        connection.commit()
    return head()


def _check_workers(conn: Connection[Any]) -> None:
    """Raise SchemaError while a worker runs that would send what it does not understand."""
    if workers := conn.execute(_UNSUPPORTED_WORKERS).fetchall():
        named = ", ".join(f"{worker_id} ({version})" for worker_id, version in workers)
        raise SchemaError(
            f"Workers older than 0.4.0 cannot run on the new schema: {named}. Stop them, and run"
            " `fencepost migrate` again. One that was killed counts for a minute."
        )


@contextmanager
def _driver_errors() -> Iterator[None]:
    """Raise the driver's own error where Alembic's statements raise SQLAlchemy's."""
    from sqlalchemy.exc import DBAPIError

    try:
        yield
    except DBAPIError as error:
        raise (error.orig or error) from None


def _retry_locks(step: Callable[[], None], undo: Callable[[], None], patience: timedelta) -> None:
    """Retry a step that failed to get a lock, pausing so that blocked queries can run."""
    until = time.monotonic() + patience.total_seconds()
    while True:
        try:
            with _driver_errors():
                return step()
        except (psycopg.errors.LockNotAvailable, psycopg.errors.DeadlockDetected) as error:
            undo()
            if time.monotonic() > until:
                raise SchemaError(
                    "A transaction is blocking the migration; find it in pg_stat_activity by"
                    " its xact_start, end it, and run `fencepost migrate` again."
                ) from error
            threading.Event().wait(1)


# Helpers for the revisions in migrations/versions


def execute_sql(*names: str) -> Connection[Any]:
    """Run files from ``migrations/sql`` in the revision's transaction; return its connection.

    Lock waits time out after two seconds, because other queries queue up behind them.
    """
    from alembic import op

    conn = cast("Connection[Any]", op.get_bind().connection.driver_connection)
    conn.execute("SET LOCAL lock_timeout = '2s'")
    for name in names:
        conn.execute((resource("migrations") / "sql" / name).read_bytes())
    return conn


def build_indexes(conn: Connection[Any], name: str) -> None:
    """Commit, and build the missing indexes of a file from ``migrations/sql`` concurrently."""
    text = (resource("migrations") / "sql" / name).read_text(encoding="utf-8")
    conn.commit()
    conn.autocommit = True
    try:
        for index, table, definition in _INDEX.findall(text):
            if fetch_value(conn, _IS_VALID, {"name": index}):
                continue
            # A new installation need not wait for the application's transactions.
            size = fetch_value(conn, "SELECT pg_relation_size(%(table)s)", {"table": table})
            how, wait = ("CONCURRENTLY", "30s") if size else ("", "2s")
            conn.execute("SELECT set_config('lock_timeout', %s, false)", (wait,))
            conn.execute(f"DROP INDEX {how} IF EXISTS {index}".encode())  # left by a failed build
            conn.execute(f"CREATE INDEX {how} {index} ON {table}{definition}".encode())
    finally:
        if not conn.closed:
            conn.autocommit = False


def execute_in_views(name: str) -> None:
    """Run a file that defines tenants' views, with their schema first in the search path.

    A name means the table unless its view exists, so drop a view in order to redefine it.
    """
    from alembic import op

    conn = execute_sql()
    views = connections.views_of(op.get_context().version_table_schema or "public")
    path = fetch_value(conn, "SHOW search_path")
    set_path = "SELECT set_config('search_path', %s, true)"
    conn.execute(set_path, (f"{sql.Identifier(views).as_string()}, {path}",))
    execute_sql(name).execute(set_path, (path,))


def _listed(words: Iterable[str]) -> str:
    return ", ".join(f"'{word}'" for word in sorted(words))


def moves_in_sql() -> list[str]:
    """Return the legal transitions as ``FROM>TO+ROWS``, the form that the trigger compares."""
    return sorted(f"{origin}>{to}+{rows}" for (origin, to), rows in legal_moves().items())


def statements() -> Iterator[str]:
    """Yield the DDL that installs or replaces the guards on deliveries and the trail.

    A change to ``states.TRANSITIONS`` needs a migration that runs this again; a test checks that.

    Locks: ACCESS EXCLUSIVE on both tables. Validating the CHECKs reads the tables, so a future
    revision should add them NOT VALID first.
    """
    held, unfinished = _listed(HELD), _listed(WAITING | HELD)
    deliveries = "ALTER TABLE webhook_deliveries"
    checks = {
        "state_known": f"current_state IN ({_listed(State)})",
        # A lease exists exactly while a worker holds the delivery.
        "held_has_lease": f"(current_state IN ({held})) = (worker_id IS NOT NULL)"
        " AND (worker_id IS NULL) = (lease_expires_at IS NULL)",
        # Lets indexes omit the state: a waiting delivery has a due time and no worker.
        "unfinished_has_due": f"(current_state IN ({unfinished})) = (next_attempt_at IS NOT NULL)",
        "dead_says_why": "(current_state = 'DLQ') = (dead_at IS NOT NULL)"
        " AND (dead_at IS NULL) = (dead_reason IS NULL)",
    }
    for name, condition in checks.items():
        yield f"{deliveries} DROP CONSTRAINT IF EXISTS {name}"
        yield f"{deliveries} ADD CONSTRAINT {name} CHECK ({condition})"
    yield "ALTER TABLE webhook_delivery_attempts DROP CONSTRAINT IF EXISTS trail_state_known"
    yield (
        "ALTER TABLE webhook_delivery_attempts ADD CONSTRAINT trail_state_known"
        f" CHECK (state IN ({_listed([*State, *Fact])}))"
    )
    yield from triggers()


def triggers() -> Iterator[str]:
    """Yield the DDL for the triggers alone, which reads no table.

    The WHEN clauses do the checking, and the function only raises the error. PostgreSQL parses a
    clause again for every statement, so they are kept short. A trigger BEFORE UPDATE would lock and
    copy each row once more.
    """
    yield from _trigger(
        "webhook_deliveries_legal_move",
        "AFTER UPDATE",
        # Allow a legal transition with its exact number of trail rows, or a heartbeat.
        "(OLD.current_state || '>' || NEW.current_state || '+' || (NEW.seq - OLD.seq)::text"
        f" <> ALL ('{{{','.join(moves_in_sql())}}}')"
        " AND (NEW.current_state <> OLD.current_state OR NEW.seq <> OLD.seq))"
        # Only a claim increments the token, and only an attempt increments the count.
        " OR NEW.fencing_token <> OLD.fencing_token"
        " + (NEW.current_state = 'LEASED' AND OLD.current_state <> 'LEASED')::int"
        " OR NEW.attempt_count <> OLD.attempt_count"
        " + (NEW.current_state = 'ATTEMPTED' AND OLD.current_state <> 'ATTEMPTED')::int"
        # A lease changes workers only through a claim, where one side is NULL.
        " OR NEW.worker_id <> OLD.worker_id",
    )
    fixed = ("id", "event_id", "subscription_id", "event_type", "created_at")
    yield from _trigger(
        "webhook_deliveries_legal_values",
        f"AFTER UPDATE OF budget_start, {', '.join(fixed)}",
        "NEW.budget_start < OLD.budget_start OR "
        + " OR ".join(f"NEW.{name} <> OLD.{name}" for name in fixed),
    )
    yield from _trigger(
        "webhook_deliveries_legal_start",
        "BEFORE INSERT",
        f"NEW.current_state NOT IN ({_listed(INITIAL)}) OR NEW.attempt_count <> 0"
        " OR NEW.fencing_token <> 0 OR NEW.budget_start <> 0 OR NEW.expiries <> 0"
        f" OR NEW.seq <> (CASE NEW.current_state WHEN '{State.RECEIVED}' THEN 1 ELSE 2 END)",
    )
    yield from _trigger(
        "webhook_deliveries_legal_end",
        "BEFORE DELETE",
        f"OLD.current_state NOT IN ({_listed(FINISHED)})",
    )


def _trigger(name: str, event: str, condition: str) -> Iterator[str]:
    """Yield the DDL for a trigger that fires regardless of ``session_replication_role``."""
    yield (
        f"CREATE OR REPLACE TRIGGER {name} {event} ON webhook_deliveries FOR EACH ROW"
        f" WHEN ({condition}) EXECUTE FUNCTION webhook_refuse_move()"
    )
    yield f"ALTER TABLE webhook_deliveries ENABLE ALWAYS TRIGGER {name}"

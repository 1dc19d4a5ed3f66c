"""Bring a database to the schema that this version needs."""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from datetime import timedelta
from functools import partial
from typing import Any, cast

import psycopg
from alembic import command, op
from alembic.config import Config
from alembic.script import ScriptDirectory
from psycopg import Connection, sql
from sqlalchemy import create_engine, make_url, pool, text

from fencepost.deliveries.states import FINISHED, HELD, INITIAL, WAITING, Fact, State, legal_moves
from fencepost.errors import SchemaError
from fencepost.resources import resource
from fencepost.store.connections import (
    connect_as_login,
    errors_as_ours,
    in_words,
    is_lent,
    prepare_for_migration,
)

ROLES = ("fencepost_owner", "fencepost_worker", "fencepost_dashboard", "fencepost_producer")
_LOCK = 0x66656E6365  # "fence": one migration at a time in one database


def migrate(url: str, schema: str = "public", *, patience: timedelta = timedelta(minutes=1)) -> str:
    """Create or update everything Fencepost needs in the database; give its revision then.

    Roles are made where they are missing, and the login of ``url`` becomes a member of
    each, so that one login is enough for a small set-up. Running it again is harmless, and so is
    running it with an older version than the schema's, as long as that serves it.

    Args:
        url: a direct connection (not through a transaction pooler) whose login may
            create roles, or in a database where the four roles exist already.
        schema: where the tables go; made when missing.
        patience: how long to wait for another migration to end, and to try for a lock that
            somebody's transaction holds. Nobody is kept waiting for longer than two seconds.

    Raises:
        DatabaseUnavailableError: the server does not answer.
        SchemaError: the server is too old, the login lacks a right, a pooler is in between,
            somebody was in the way, or the schema is too new; says which. What was done until
            then stays, and running it again goes on from there.
    """
    with errors_as_ours(), connect_as_login(url) as conn:
        if conn.info.server_version < 150000:  # noqa: PLR2004 - the form libpq gives it in
            raise SchemaError("Fencepost needs PostgreSQL 15 or later.")
        if is_lent(conn):
            raise SchemaError(
                "A migration cannot run through a pooler; set FENCEPOST_DATABASE_URL to the"
                " database's own address for it."
            )
        prepare_for_migration(conn)
        _take_turn(conn, patience)
        try:
            _prepare(conn, schema)
        except psycopg.errors.InsufficientPrivilege as error:
            raise SchemaError(
                f"The login {conn.info.user!r} may not prepare this database"
                f" ({error.diag.message_primary}); use one with CREATEROLE that owns the database."
            ) from error
        return _upgrade(url, schema, patience)


def head() -> str:
    """Give the revision that this version needs."""
    found = ScriptDirectory.from_config(_config()).get_current_head()
    if found is None:
        raise SchemaError("The migrations are missing from this installation.")
    return found


def revision(conn: Connection[Any]) -> str | None:
    """Give the revision that the database is at; None when there is none yet."""
    found = conn.execute("SELECT to_regclass('fencepost_schema_version')").fetchone()
    if found is None or found[0] is None:
        return None
    row = conn.execute("SELECT version_num FROM fencepost_schema_version").fetchone()
    return None if row is None else str(row[0])


def check_revision(conn: Connection[Any]) -> None:
    """Refuse to work on a schema that does not serve this version.

    A newer one does, until a revision takes away what this version uses: then that says from
    which revision on programs can live with it, in ``serves_from``.

    Raises:
        SchemaError: it is missing, too old, or too new; says what to do.
    """
    found, needed = revision(conn), head()
    if found is None:
        raise SchemaError("This database has no Fencepost schema; run `fencepost migrate`.")
    if found < needed:
        raise SchemaError(f"The schema is at {found}, this version needs {needed};"
                          " run `fencepost migrate`.")  # fmt: skip
    if found == needed:
        return
    row = conn.execute("SELECT serves_from FROM fencepost_schema_version").fetchone()
    if row is not None and row[0] > needed:
        raise SchemaError(f"The schema is at {found} and serves versions from {row[0]} on,"
                          f" this one is of {needed}; upgrade Fencepost.")  # fmt: skip


def _take_turn(conn: Connection[Any], patience: timedelta) -> None:
    """Let one migration at a time into the database; the next finds it done."""
    conn.execute("SELECT set_config('lock_timeout', %s, false)", (in_words(patience),))
    try:
        conn.execute("SELECT pg_advisory_lock(%s)", (_LOCK,))
    except psycopg.errors.LockNotAvailable as error:
        raise SchemaError(
            "Another `fencepost migrate` is at work on this database; run this one again when"
            " it has ended."
        ) from error


def _prepare(conn: Connection[Any], schema: str) -> None:
    """Make the roles and the schema, as the login itself."""
    for role in ROLES:
        _settle_race(partial(_ensure_role, conn, role))
    owner, others = sql.Identifier(ROLES[0]), sql.SQL(", ").join(map(sql.Identifier, ROLES[1:]))
    place = sql.Identifier(schema)
    exists = conn.execute("SELECT 1 FROM pg_namespace WHERE nspname = %s", (schema,)).fetchone()
    if not exists:
        conn.execute(sql.SQL("CREATE SCHEMA {}").format(place))
    may = conn.execute(
        "SELECT has_schema_privilege(%s, %s, 'CREATE')", (ROLES[0], schema)
    ).fetchone()
    if may is not None and not may[0]:
        conn.execute(sql.SQL("GRANT USAGE, CREATE ON SCHEMA {} TO {}").format(place, owner))
    conn.execute(sql.SQL("GRANT USAGE ON SCHEMA {} TO {}").format(place, others))
    _settle_race(partial(_show_transactions, conn))


def _show_transactions(conn: Connection[Any]) -> None:
    """Let our programs see how old a transaction is, if this login may let anybody."""
    may = conn.execute("SELECT pg_has_role('pg_read_all_stats', 'MEMBER WITH ADMIN OPTION')")
    if may.fetchone() == (True,):
        conn.execute("GRANT pg_read_all_stats TO fencepost_worker, fencepost_dashboard")


def _ensure_role(conn: Connection[Any], role: str) -> None:
    name = sql.Identifier(role)
    if not conn.execute("SELECT 1 FROM pg_roles WHERE rolname = %s", (role,)).fetchone():
        conn.execute(sql.SQL("CREATE ROLE {} NOLOGIN").format(name))
    # From 16 on, who creates a role may hand it out, but does not belong to it.
    belongs = conn.execute(
        "SELECT rolsuper OR EXISTS (SELECT FROM pg_auth_members m"
        " JOIN pg_roles g ON g.oid = m.roleid WHERE g.rolname = %s AND m.member = r.oid"
        " AND coalesce((to_jsonb(m) ->> 'set_option')::boolean, true))"
        " FROM pg_roles r WHERE rolname = current_user",
        (role,),
    ).fetchone()
    if belongs is not None and not belongs[0]:
        conn.execute(sql.SQL("GRANT {} TO CURRENT_USER").format(name))


def _settle_race(step: Callable[[], None]) -> None:
    """Repeat a step on roles, which all databases share, while another does it too."""
    for attempt in range(20):
        try:
            return step()
        except (
            psycopg.errors.DuplicateObject,
            psycopg.errors.UniqueViolation,
            psycopg.errors.InternalError_,  # "tuple concurrently updated"
        ):
            threading.Event().wait(random.uniform(0, 0.02 * (attempt + 1)))  # noqa: S311
    return step()


def _config() -> Config:
    config = Config()
    config.set_main_option("script_location", str(resource("migrations")).replace("%", "%%"))
    return config


def _upgrade(url: str, schema: str, patience: timedelta) -> str:
    """Run the revisions as the owner role, which everything then belongs to."""

    def open_connection() -> Connection[Any]:
        conn = connect_as_login(url)
        prepare_for_migration(conn)
        conn.autocommit = False
        return conn

    engine = create_engine(
        make_url("postgresql+psycopg://"), creator=open_connection, poolclass=pool.NullPool
    )
    quoted = '"' + schema.replace('"', '""') + '"'
    with engine.connect() as connection:
        connection.execute(text("SET ROLE fencepost_owner"))
        connection.execute(text(f"SET search_path = {quoted}, pg_temp"))
        connection.commit()
        ours: Any = connection.connection.driver_connection
        found = revision(ours)
        if found is not None and found > head():
            check_revision(ours)
            return found
        connection.commit()
        config = _config()
        config.attributes.update(connection=connection, schema=schema)
        _insist(partial(command.upgrade, config, "head"), connection.rollback, patience)
        connection.commit()
    return head()


def _insist(step: Callable[[], None], undo: Callable[[], None], patience: timedelta) -> None:
    """Repeat a step that gave up on a lock, with time for those whom it kept waiting."""
    until = time.monotonic() + patience.total_seconds()
    while True:
        try:
            return step()
        except (psycopg.errors.LockNotAvailable, psycopg.errors.DeadlockDetected) as error:
            undo()
            if time.monotonic() > until:
                raise SchemaError(
                    "A transaction is in the way of the migration; find it in pg_stat_activity by"
                    " its xact_start, end it, and run `fencepost migrate` again."
                ) from error
            threading.Event().wait(1)


# What the revisions in ``migrations/versions`` do alike.


def execute_sql(*names: str) -> Connection[Any]:
    """Execute files of ``migrations/sql`` in the revision's transaction.

    No statement of it waits for a lock for longer than two seconds: whoever comes behind it
    would wait, too.

    Returns:
        The connection, for what else the revision does.
    """
    conn = cast("Connection[Any]", op.get_bind().connection.driver_connection)
    conn.execute("SET LOCAL lock_timeout = '2s'")
    for name in names:
        conn.execute((resource("migrations") / "sql" / name).read_bytes())
    return conn


# The database's own guards on deliveries and trail, generated from the table of legal moves.


def _listed(words: Iterable[str]) -> str:
    return ", ".join(f"'{word}'" for word in sorted(words))


def moves_in_sql() -> list[str]:
    """Write every legal pair as ``FROM>TO+ROWS``, the form that the trigger compares."""
    return sorted(f"{origin}>{to}+{rows}" for (origin, to), rows in legal_moves().items())


def statements() -> Iterator[str]:
    """Give the DDL that puts the guards in place, replacing older ones.

    A change of ``states.TRANSITIONS`` needs a new migration that runs these again; a
    test reads the guards back from the catalog and compares them with the table.

    Locks: ACCESS EXCLUSIVE on both tables, for the length of a catalog change; the
    CHECKs are validated, which reads the table: a later revision adds them NOT VALID first.
    """
    held, unfinished = _listed(HELD), _listed(WAITING | HELD)
    deliveries = "ALTER TABLE webhook_deliveries"
    checks = {
        "state_known": f"current_state IN ({_listed(State)})",
        # A lease exists exactly while a worker holds the delivery.
        "held_has_lease": f"(current_state IN ({held})) = (worker_id IS NOT NULL)"
        " AND (worker_id IS NULL) = (lease_expires_at IS NULL)",
        # So the indexes need not name the state: waiting is what is due and in nobody's hands.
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

    # The legality lives in WHEN clauses: the function is called only to raise.
    yield from _trigger(
        "webhook_deliveries_legal_move",
        "BEFORE UPDATE",
        # A pair of states that the table has, with exactly the trail rows that it writes;
        # or the same state and no trail row: a heartbeat.
        "(OLD.current_state || '>' || NEW.current_state || '+' || (NEW.seq - OLD.seq)"
        f" <> ALL (ARRAY[{_listed(moves_in_sql())}])"
        " AND NOT (NEW.current_state = OLD.current_state AND NEW.seq = OLD.seq))"
        # The token rises by one at each claim and never else; the count at each attempt.
        " OR NEW.fencing_token <> OLD.fencing_token + (CASE WHEN NEW.current_state = 'LEASED'"
        " AND OLD.current_state <> 'LEASED' THEN 1 ELSE 0 END)"
        " OR NEW.attempt_count <> OLD.attempt_count + (CASE WHEN NEW.current_state = 'ATTEMPTED'"
        " AND OLD.current_state <> 'ATTEMPTED' THEN 1 ELSE 0 END)"
        " OR NEW.budget_start < OLD.budget_start"
        # A lease passes from one worker to another only by way of a claim.
        " OR (OLD.worker_id IS NOT NULL AND NEW.worker_id IS NOT NULL"
        " AND NEW.worker_id <> OLD.worker_id)"
        " OR (NEW.id, NEW.event_id, NEW.subscription_id, NEW.event_type, NEW.created_at)"
        " IS DISTINCT FROM"
        " (OLD.id, OLD.event_id, OLD.subscription_id, OLD.event_type, OLD.created_at)",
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
    """ALWAYS, so that a replication role does not switch it off."""
    yield (
        f"CREATE OR REPLACE TRIGGER {name} {event} ON webhook_deliveries FOR EACH ROW"
        f" WHEN ({condition}) EXECUTE FUNCTION webhook_refuse_move()"
    )
    yield f"ALTER TABLE webhook_deliveries ENABLE ALWAYS TRIGGER {name}"

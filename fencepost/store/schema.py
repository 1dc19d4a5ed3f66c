"""Migrations, the schema version check, and triggers generated from the delivery state machine.

Alembic and SQLAlchemy take 30 MB, so only the functions that migrate import them.
"""

import re
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import cache, partial
from typing import Any, cast

import psycopg
from psycopg import Connection, sql

from fencepost.deliveries.states import UNDER_LEASE, WAITING, Fact, State, legal_moves
from fencepost.errors import SchemaError
from fencepost.resources import resource_path
from fencepost.store import connections, repairs
from fencepost.store.connections import (
    choose_schema,
    configure_migration_session,
    connect_without_role,
    read_roles,
    read_single_login,
    roles_of,
    schema_of,
    take_role,
    translate_database_errors,
)
from fencepost.store.installation import ddl, grants, objects, own_roles, rights, without_roles
from fencepost.store.pooling import is_transaction_pooled
from fencepost.store.publishing import compression
from fencepost.store.queries import load_named_statements
from fencepost.store.roles import USUAL_ROLES, Roles
from fencepost.store.rows import fetch_column, fetch_value

MISSING_GRANTS_MESSAGE = (
    "Fencepost's roles lack their rights, as after a restore; run `fencepost migrate`, as the login"
    " that restored or as a superuser."
)

MIGRATION_LOCK_KEY = 0x66656E6365  # the advisory lock of migrations; "fence" in ASCII
_CREATE_INDEX_PATTERN = re.compile(r"^CREATE (UNIQUE |)INDEX (\w+) ON (\w+)([^;]+);", re.MULTILINE)
_SQL = load_named_statements("schema.sql")
_GRANTS_TOML_SINCE_REVISION = "0089"
"""The first revision whose grants come from ``grants.toml``. Earlier ones have GRANT statements."""
_NAME_CLASH_ERRORS = (
    psycopg.errors.DuplicateTable,
    psycopg.errors.DuplicateObject,
    psycopg.errors.DuplicateFunction,
)


def migrate(
    url: str,
    schema: str | None = None,
    *,
    patience: timedelta = ddl.TOTAL_LOCK_RETRY_TIME,
    despite_subscribers: bool = False,
    may_lack_roles: bool = False,
    may_be_another: bool = True,
    say: Callable[[str], object] = lambda _line: None,
) -> str:
    """Create, upgrade or repair the schema and return its revision.

    Creates missing roles and grants them to the login, so a small installation needs only one. It
    is safe to rerun after a failure.

    Args:
        url: a direct connection, not a pooler. If it lacks rights, the error names them.
        schema: created if missing. By default, that of the installation which is there.
        patience: how long to wait for another migration, or to retry a table lock.
        despite_subscribers: change the schema even if that stops logical replication.
        may_lack_roles: let the login own everything if it can neither create nor use our roles.
        may_be_another: install although the database has an installation in another schema.
        say: called with a message about anything that was repaired.

    Raises:
        DatabaseUnavailableError: the server is unreachable.
        SchemaError: the migration cannot run; the message explains why.
    """
    with connect_with_migration_lock(url, schema, patience) as conn:
        schema = schema_of(conn)
        # Check that a first installation can go ahead, before any role or schema is created.
        if not _has_alembic_version_table(conn, schema):
            if not may_be_another:
                _refuse_another_installation(conn, schema)
            _check_can_upgrade(conn, schema, None, despite_subscribers=despite_subscribers)
        roles = _prepare_roles(conn, schema, say, may_lack_roles=may_lack_roles)
        with _explain_migration_errors(conn, schema):
            current = _detect_installed_revision(conn, schema)
            if current is not None and current > head_revision():
                say("Note: a newer release made this schema. After a restore, migrate with that.")
                check_schema_compatible(conn)
                return current
            if damage := describe_failed_restore(conn, schema):
                raise SchemaError(f"Nothing was migrated: {'; '.join(damage)}.")
            if current is not None:
                _refuse_fleet(conn)
                _check_can_upgrade(conn, schema, current, despite_subscribers=despite_subscribers)
                _restore_owners_and_grants(conn, schema, current, patience, say, roles=roles)
                conn.execute(_SQL.insert_version_row_if_missing, {"revision": current})
            take_role(conn, "owner", schema)
            is_new = current is None or bool(fetch_value(conn, _SQL.is_being_installed))
            if current != head_revision():
                in_use = objects.list_installed_objects(conn, schema, current) if current else []
                _run_pending_migrations(url, schema, patience, set(in_use), is_new=is_new)
            _write_revision_to_pg_catalog(conn, patience)
            repairs.restore_seed_rows_and_triggers(conn, patience)
            if is_new:
                compression.save_choice(conn, compress=True)
                conn.execute(_SQL.mark_installed)
            installed = objects.list_installed_objects(conn, schema, head_revision())
            own_roles.revoke_former_roles(conn, schema, installed)
    return head_revision()


@contextmanager
def connect_with_migration_lock(
    url: str, schema: str | None, patience: timedelta
) -> Iterator[Connection[Any]]:
    """Yield a direct autocommit connection as the login itself, holding the migration lock."""
    with translate_database_errors(), connect_without_role(url) as conn:
        if conn.info.server_version < 150000:  # noqa: PLR2004 - libpq's number for version 15
            raise SchemaError("Fencepost needs PostgreSQL 15 or later.")
        if is_transaction_pooled(conn):
            raise SchemaError(
                "A migration cannot run through a pooler in transaction mode; set"
                " FENCEPOST_DATABASE_URL to the database's own address for it."
            )
        configure_migration_session(conn)
        _take_migration_lock(conn, patience)
        _set_search_path(conn, choose_schema(conn, schema))
        yield conn


@cache
def head_revision() -> str:
    """Return the revision that this version needs: the highest prefix of a migration's filename."""
    files = (resource_path("migrations") / "versions").glob("[0-9]*.py")
    latest = max((file.name.partition("_")[0] for file in files), default=None)
    if latest is None:
        raise SchemaError("The migrations are missing from this installation.")
    return latest


def current_revision(conn: Connection[Any]) -> str | None:
    """Return the database's revision, or None if it was never migrated."""
    if fetch_value(conn, "SELECT to_regclass('fencepost_schema_version')") is None:
        return None
    return fetch_value(conn, "SELECT version_num FROM fencepost_schema_version")


def is_fleet(conn: Connection[Any]) -> bool:
    """Return whether this database is a node of a fleet, which releases before 0.9.0 could run."""
    has_nodes = "webhook_nodes" in objects.list_table_names(current_revision(conn) or "")
    return has_nodes and bool(fetch_value(conn, "SELECT EXISTS (SELECT FROM webhook_nodes)"))


def _refuse_another_installation(conn: Connection[Any], schema: str) -> None:
    if others := fetch_column(conn, _SQL.list_real_installations):
        raise SchemaError(
            f"Nothing was migrated: Fencepost is in the schema {' and '.join(others)} of this"
            f" database, but FENCEPOST_SCHEMA is {schema}. Correct it, or remove it. For a second"
            " installation, give the programs of each their FENCEPOST_SCHEMA, and run `fencepost"
            " migrate --another-installation`."
        )


def _prepare_roles(
    conn: Connection[Any], schema: str, say: Callable[[str], object], *, may_lack_roles: bool
) -> Roles | None:
    before = read_roles(conn, schema)
    roles = rights.create_roles_and_schemas(conn, schema, may_lack_roles=may_lack_roles)
    if roles and (others := own_roles.list_other_users(conn, roles, schema)):
        say(
            f"Note: this installation shares its roles with {others[0]}, so a grant for one opens"
            " both. `fencepost doctor` prints the statements that separate them."
        )
    elif roles and roles not in {before, USUAL_ROLES}:
        say(
            f"Note: this installation has its own roles, {roles.of('*')}, to keep it apart from the"
            f" server's others. Its services need the roles {roles.worker} and {roles.dashboard}."
            f" Its application needs: GRANT {roles.producer} TO its_login"
        )
    return roles


def _refuse_fleet(conn: Connection[Any]) -> None:
    if is_fleet(conn):
        raise SchemaError(
            "Nothing was migrated: this database is a node of a fleet. Stop the workers and"
            " dashboards, and run `fencepost migrate --split-fleet` on each node, the owner last."
        )


def revision_from_pg_catalog(conn: Connection[Any]) -> str | None:
    """Return the revision of the last complete migration, from the system catalogue alone."""
    return fetch_value(conn, _SQL.revision_from_pg_catalog)


def describe_failed_restore(conn: Connection[Any], schema: str) -> tuple[str, str] | None:
    """Return what a restore with errors has left, and what to do. This needs no grants."""
    revisions = [revision_from_pg_catalog(conn)]
    with suppress(psycopg.errors.InsufficientPrivilege):
        revisions.append(current_revision(conn))
    revision = max(filter(None, revisions), default=None)
    return repairs.describe_damage(conn, schema, revision, head_revision()) if revision else None


def _detect_installed_revision(conn: Connection[Any], schema: str) -> str | None:
    """Like ``current_revision``, but also works as the plain login and after a schema-only dump."""
    if fetch_value(conn, "SELECT to_regclass('fencepost_schema_version')") is None:
        return None
    try:
        with conn.transaction():
            current = current_revision(conn)
    except psycopg.errors.InsufficientPrivilege:  # a NOINHERIT login must SET ROLE first
        take_role(conn, "owner", schema)
        current = current_revision(conn)
    current = current or revision_from_pg_catalog(conn)
    if current is None and fetch_value(conn, "SELECT to_regclass('webhook_events')"):
        raise SchemaError(
            "This schema has no revision: it comes from a schema-only dump of a version before"
            " 0.4.0. Run `fencepost migrate` on the original, and dump that again."
        )
    return current


def check_schema_compatible(conn: Connection[Any]) -> None:
    """Raise SchemaError if the schema is missing, too old or too new for this version.

    A newer schema is fine unless a breaking revision has raised ``serves_from`` above ours.
    """
    try:
        current = current_revision(conn)
    except psycopg.errors.InsufficientPrivilege as error:
        raise _missing_grants_error(conn) from error
    needed_revision = head_revision()
    if current is None and fetch_value(conn, _SQL.lacks_schema_usage_privilege):
        raise _missing_grants_error(conn)
    if current is None:
        raise _not_installed_error(conn)
    if current < needed_revision:
        raise SchemaError(f"The schema is at {current}, this version needs {needed_revision};"
                          " run `fencepost migrate`.")  # fmt: skip
    if current == needed_revision:
        return
    row = conn.execute("SELECT serves_from FROM fencepost_schema_version").fetchone()
    if row is not None and row[0] > needed_revision:
        raise SchemaError(f"The schema is at {current} and serves versions from {row[0]} on,"
                          f" but this one is {needed_revision}; upgrade Fencepost.")  # fmt: skip


def _not_installed_error(conn: Connection[Any]) -> SchemaError:
    others = fetch_column(conn, _SQL.list_real_installations)
    if others and schema_of(conn) not in others:
        return SchemaError(
            f"Fencepost is in the schema {' and '.join(others)} of this database; correct"
            " FENCEPOST_SCHEMA, or remove it."
        )
    return SchemaError("This database has no Fencepost schema; run `fencepost migrate`.")


def _missing_grants_error(conn: Connection[Any]) -> SchemaError:
    is_newer = (revision_from_pg_catalog(conn) or "") > head_revision()
    advice = " A newer release made this schema, so migrate with that." if is_newer else ""
    return SchemaError(MISSING_GRANTS_MESSAGE + advice)


def _take_migration_lock(conn: Connection[Any], patience: timedelta) -> None:
    """Take the lock that serializes migrations."""
    conn.execute(
        "SELECT set_config('lock_timeout', %s, false)",
        (connections.format_postgres_duration(patience),),
    )
    # Poll for the migration lock instead of blocking. A blocked statement would hold a snapshot,
    # which the running migration's CREATE INDEX CONCURRENTLY would wait for.
    deadline = time.monotonic() + patience.total_seconds()
    while not fetch_value(
        conn, "SELECT pg_try_advisory_lock(%(key)s)", {"key": MIGRATION_LOCK_KEY}
    ):
        if time.monotonic() > deadline:
            raise SchemaError(
                "Another `fencepost migrate` is running on this database; run this one again when"
                " it has finished."
            )
        threading.Event().wait(0.1)


def _set_search_path(conn: Connection[Any], schema: str) -> None:
    conn.execute(sql.SQL("SET search_path = {}, pg_temp").format(sql.Identifier(schema)))


def _has_alembic_version_table(conn: Connection[Any], schema: str) -> bool:
    query = "SELECT FROM pg_tables WHERE schemaname = %s AND tablename = %s"
    return conn.execute(query, (schema, objects.ALEMBIC_VERSION_TABLE)).rowcount > 0


@contextmanager
def _explain_migration_errors(conn: Connection[Any], schema: str) -> Iterator[None]:
    """Turn lock timeouts, name clashes and missing rights into a SchemaError with advice."""
    try:
        yield
    except ddl.TableLockedError as error:
        raise SchemaError(
            "A transaction is blocking the migration; find it in pg_stat_activity by"
            " its xact_start, end it, and run `fencepost migrate` again. If your transactions take"
            " a second or more and always overlap, pause them for a moment."
        ) from error
    except psycopg.errors.DependentObjectsStillExist as error:
        raise SchemaError(
            "An object of yours depends on one that the migration drops:"
            f" {error.diag.message_detail}. Drop yours, and run `fencepost migrate` again."
        ) from error
    except _NAME_CLASH_ERRORS as error:
        raise _name_clash_error(schema, error.diag.message_primary or "") from error
    except psycopg.errors.InsufficientPrivilege as error:
        misowned = grants.list_misowned_objects(
            objects.list_installed_objects(conn, schema, head_revision())
        )
        owner = f"{misowned[0].owner!r}, who owns them now, or as " if misowned else ""
        raise SchemaError(
            f"The login {conn.info.user!r} lacks a right ({error.diag.message_primary}). The role"
            f" {roles_of(conn).owner} must own Fencepost's objects. Run `fencepost migrate` once as"
            f" {owner}a superuser."
        ) from error


def _name_clash_error(schema: str, clashes: str) -> SchemaError:
    return SchemaError(
        f"Fencepost needs a name that is taken in the schema {schema}: {clashes}. Give a new"
        " installation another schema with FENCEPOST_SCHEMA. For an existing one, rename the other"
        " object."
    )


def _check_can_upgrade(
    conn: Connection[Any], schema: str, current: str | None, *, despite_subscribers: bool
) -> None:
    """Raise SchemaError if upgrading would clash with existing names or stop replication."""
    if current == head_revision():
        return
    if clashes := objects.list_name_clashes(conn, schema, current, head_revision()):
        raise _name_clash_error(schema, ", ".join(clashes))
    subscribers = _list_replication_subscribers(conn, schema)
    if subscribers and not despite_subscribers:
        raise SchemaError(
            f"Logical replication ({', '.join(subscribers)}) does not copy schema changes, so this"
            " migration would stop it, for your own tables too. Migrate after the switch, or take"
            " Fencepost's tables out of the publication. If that subscriber does not get them, add"
            " --despite-subscribers."
        )


def _restore_owners_and_grants(
    conn: Connection[Any],
    schema: str,
    current: str,
    patience: timedelta,
    say: Callable[[str], object],
    *,
    roles: Roles | None,
) -> None:
    """Restore the objects' owners, then their grants. The connection is left in the owner role."""
    schema_objects = objects.list_installed_objects(conn, schema, current, due_roles=roles)
    former = read_roles(conn, schema)
    owners_restored = grants.restore_object_ownership(conn, schema_objects, patience, former=former)
    take_role(conn, "owner", schema)
    grants_restored = 0
    if current == head_revision():  # on an older schema, the pending migrations restore the grants
        with conn.transaction():
            grants_restored = grants.restore_grants(conn, schema_objects)
            without_roles.hide_tables(conn, schema, schema_objects)
    if owners_restored or grants_restored:
        restored = f"Restored {owners_restored:,} owners and {grants_restored:,} grants."
        if roles and not own_roles.list_other_users(conn, roles, schema):
            restored += f" Each login that publishes needs: GRANT {roles.producer} TO login"
        say(restored)


def _write_revision_to_pg_catalog(conn: Connection[Any], patience: timedelta) -> None:
    if revision_from_pg_catalog(conn) != head_revision():
        serves_from = fetch_value(conn, "SELECT serves_from FROM fencepost_schema_version")
        statement = sql.SQL(_SQL.write_revision_to_pg_catalog).format(head_revision(), serves_from)
        ddl.run_transaction_with_retries(conn, partial(conn.execute, statement), patience)


def _list_replication_subscribers(conn: Connection[Any], schema: str) -> list[str]:
    return fetch_column(conn, _SQL.list_replication_subscribers, {"schema": schema})


def _run_pending_migrations(
    url: str,
    schema: str,
    patience: timedelta,
    in_use: Collection[objects.SchemaObject],
    *,
    is_new: bool,
) -> None:
    """Run the pending migrations as the owner role, so that this role owns every object.

    Running programs keep their rights on the objects ``in_use`` until the last revision.
    """
    from alembic import command
    from alembic.config import Config
    from alembic.runtime.migration import MigrationInfo
    from sqlalchemy import create_engine, pool
    from sqlalchemy.exc import DBAPIError

    granted: dict[objects.SchemaObject, Sequence[str]] = {}  # with the columns that each had then
    addresses_in_use = {each.address for each in in_use}  # a view may stand in for a table

    def open_connection() -> Connection[Any]:
        conn = connect_without_role(url)
        configure_migration_session(conn)
        take_role(conn, "owner", schema)
        _set_search_path(conn, schema)
        conn.autocommit = False
        return conn

    def finish_revision(heads: set[str], step: MigrationInfo, **_: object) -> None:
        """Apply grants in each revision's transaction, so PUBLIC can never run a new function."""
        revision = max(heads)
        if not step.down_revision_ids:
            driver_conn.execute(_SQL.mark_being_installed)
        if revision >= _GRANTS_TOML_SINCE_REVISION:
            installed = objects.list_installed_objects(driver_conn, schema, revision)
            if revision == head_revision():
                grants.restore_grants(driver_conn, installed)
            else:
                changed = [each for each in installed if granted.get(each) != each.columns]
                spared = [each for each in changed if each.address in addresses_in_use]
                grants.restore_grants(driver_conn, changed, spared=spared)
                granted.update((each, each.columns) for each in changed)
            without_roles.hide_tables(driver_conn, schema, installed)

    def try_upgrade() -> None:
        granted.clear()
        try:
            command.upgrade(config, "head")
            connection.commit()
        except DBAPIError as error:
            raise (error.orig or error) from None
        finally:
            connection.rollback()

    engine = create_engine(
        "postgresql+psycopg://", creator=open_connection, poolclass=pool.NullPool
    )
    with engine.connect() as connection:
        driver_conn: Any = connection.connection.driver_connection
        config = Config()
        config.set_main_option(
            "script_location", str(resource_path("migrations")).replace("%", "%%")
        )
        config.attributes.update(
            connection=connection,
            schema=schema,
            is_new=is_new,
            patience=patience,
            after_revision=finish_revision,
        )
        ddl.retry_on_lock_timeout(driver_conn, try_upgrade, patience)


# Helpers for the revisions in migrations/versions


def execute_sql(*names: str) -> Connection[Any]:
    """Run files from ``migrations/sql`` in the revision's transaction; return its connection."""
    from alembic import op

    conn = cast("Connection[Any]", op.get_bind().connection.driver_connection)
    ddl.limit_lock_waits(conn)
    schema = _schema_being_migrated()
    # Early revisions grant to the usual roles by name. For any others, grants.toml does that later.
    has_usual_roles = read_roles(conn, schema) == USUAL_ROLES and not read_single_login(
        conn, schema
    )
    for name in names:
        statements = (resource_path("migrations") / "sql" / name).read_bytes()
        if not has_usual_roles:
            statements = without_roles.omit_grants(statements)
        conn.execute(statements)
    return conn


def _schema_being_migrated() -> str:
    from alembic import op

    return op.get_context().version_table_schema or "public"


def build_indexes(conn: Connection[Any], name: str) -> None:
    """Commit, and build the missing indexes of a file from ``migrations/sql`` concurrently."""
    text = (resource_path("migrations") / "sql" / name).read_text(encoding="utf-8")
    for unique, index, table, definition in _CREATE_INDEX_PATTERN.findall(text):
        build_index(conn, index, table, definition, is_unique=bool(unique))


def build_index(
    conn: Connection[Any], index: str, table: str, definition: str, *, is_unique: bool = False
) -> None:
    """Commit, then build an index concurrently unless a valid one exists."""
    conn.commit()
    conn.autocommit = True
    try:
        if fetch_value(conn, _SQL.is_index_valid, {"name": index}):
            return
        # Index an empty table without CONCURRENTLY, so that a new installation does not wait for
        # the application's transactions.
        size = fetch_value(conn, "SELECT pg_relation_size(%(table)s)", {"table": table})
        concurrently = "CONCURRENTLY" if size else ""
        lock_timeout = "30s" if size else ddl.LOCK_TIMEOUT
        conn.execute("SELECT set_config('lock_timeout', %s, false)", (lock_timeout,))
        # Drop the invalid index that a failed build may have left.
        conn.execute(f"DROP INDEX {concurrently} IF EXISTS {index}".encode())
        kind = "UNIQUE INDEX" if is_unique else "INDEX"
        conn.execute(f"CREATE {kind} {concurrently} {index} ON {table} {definition}".encode())
    finally:
        if not conn.closed:
            conn.autocommit = False


def execute_in_views(name: str) -> None:
    """Run a file that defines tenants' views, with their schema first in the search path.

    In the file, a name refers to the tenants' view if that exists, and otherwise to the table. To
    replace a view, name its table with the schema, which is ``(current_schemas(false))[2]``.
    """
    conn = execute_sql()
    schema = _schema_being_migrated()
    without_roles.unhide_tables(conn, schema)
    views = connections.views_of(schema)
    path = fetch_value(conn, "SHOW search_path")
    set_path = "SELECT set_config('search_path', %s, true)"
    conn.execute(set_path, (f"{sql.Identifier(views).as_string()}, {path}",))
    execute_sql(name)
    conn.execute(set_path, (path,))


def _quoted_sql_list(values: Iterable[str]) -> str:
    return ", ".join(f"'{word}'" for word in sorted(values))


def legal_transition_strings() -> list[str]:
    """Return the legal transitions as ``FROM>TO+ROWS``, the form that the trigger compares."""
    return sorted(f"{origin}>{to}+{rows}" for (origin, to), rows in legal_moves().items())


def state_lists() -> bytes:
    """Return the DDL of the function that gives triggers the legal states and transitions.

    A change to ``states.TRANSITIONS`` needs a migration that runs this again; a test checks that.
    """
    template = (resource_path("migrations") / "sql" / "0097_state_lists.sql").read_text("utf-8")
    return template.format(
        moves=_quoted_sql_list(legal_transition_strings()),
        states=_quoted_sql_list(State),
        trail=_quoted_sql_list([*State, *Fact]),
        held=_quoted_sql_list(UNDER_LEASE),
        unfinished=_quoted_sql_list(WAITING | UNDER_LEASE),
    ).encode()

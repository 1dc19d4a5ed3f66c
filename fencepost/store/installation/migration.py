"""``migrate``: installs the baseline or upgrades, after its checks and with its repairs."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from typing import Any, Final

import psycopg
from psycopg import Connection, sql

from fencepost.errors import SchemaError
from fencepost.store import repairs
from fencepost.store.connections import read_roles, roles_of, schema_of, take_role
from fencepost.store.installation import (
    baseline,
    ddl,
    grants,
    objects,
    own_roles,
    rights,
    without_roles,
)
from fencepost.store.installation.migration_lock import connect_with_migration_lock
from fencepost.store.publishing import compression
from fencepost.store.queries import load_named_statements
from fencepost.store.roles import USUAL_ROLES, Roles
from fencepost.store.rows import fetch_column, fetch_value
from fencepost.store.schema_version import (
    check_schema_compatible,
    current_revision,
    head_revision,
    list_real_installations,
    revision_from_pg_catalog,
)

_SQL: Final = load_named_statements("installation/migration.sql")
_NAME_CLASH_ERRORS: Final = (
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
            if damage := repairs.describe_failed_restore(conn, schema):
                raise SchemaError(f"Nothing was migrated: {'; '.join(damage)}.")
            if current is None:
                take_role(conn, "owner", schema)
                install = partial(_install_baseline, conn, schema)
                current = ddl.run_transaction_with_retries(conn, install, patience)
            else:
                _refuse_fleet(conn)
                _check_can_upgrade(conn, schema, current, despite_subscribers=despite_subscribers)
                _restore_owners_and_grants(conn, schema, current, patience, say, roles=roles)
                conn.execute(_SQL.insert_version_row_if_missing, {"revision": current})
            if current != head_revision():
                from fencepost.store.installation import upgrade  # noqa: PLC0415 - loads Alembic

                in_use = objects.list_installed_objects(conn, schema, current)
                upgrade.run_pending_revisions(url, schema, patience, set(in_use))
            _write_revision_to_pg_catalog(conn, patience)
            repairs.restore_seed_rows(conn)
            repairs.restore_trigger_modes(conn, patience)
            installed = objects.list_installed_objects(conn, schema, head_revision())
            own_roles.revoke_former_roles(conn, schema, installed)
    return head_revision()


def _install_baseline(conn: Connection[Any], schema: str) -> str:
    """Create a whole installation in the caller's transaction, and return its revision."""
    baseline.create_objects(conn, schema)
    conn.execute(_SQL.insert_default_version_row)
    repairs.restore_seed_rows(conn)
    conn.execute(_SQL.compress_outbox_with_lz4)
    compression.save_choice(conn, compress=True)
    installed = objects.list_installed_objects(conn, schema, head_revision())
    grants.restore_grants(conn, installed)
    without_roles.hide_tables(conn, schema, installed)
    return str(current_revision(conn))


def is_fleet(conn: Connection[Any]) -> bool:
    """Return whether this database is a node of a fleet, which releases before 0.9.0 could run."""
    has_nodes = "webhook_nodes" in objects.list_table_names(current_revision(conn) or "")
    return has_nodes and bool(fetch_value(conn, "SELECT EXISTS (SELECT FROM webhook_nodes)"))


def _refuse_another_installation(conn: Connection[Any], schema: str) -> None:
    if others := list_real_installations(conn):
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

"""Opening and configuring PostgreSQL connections, and translating their errors."""

import re
import zlib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from datetime import timedelta
from typing import Any, Final, Literal, cast
from weakref import WeakKeyDictionary

import psycopg
from psycopg import Connection, sql
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from psycopg.rows import tuple_row
from psycopg.types.json import set_json_dumps
from psycopg.types.numeric import Int8Dumper

from fencepost.errors import DatabaseUnavailableError, SchemaError, SettingsError
from fencepost.settings.values import SEVERAL_INSTALLATIONS_MESSAGE
from fencepost.store.encodings import register_replacing_dumpers, unstorable_text_error
from fencepost.store.pooling import is_transaction_pooled, server_pid
from fencepost.store.queries import load_named_statements, to_json_bytes
from fencepost.store.roles import USUAL_ROLES, Roles
from fencepost.text import quote_name, requote

DatabaseRole = Literal["owner", "worker", "dashboard", "producer"]

_SQL: Final = load_named_statements("connections.sql")

STATEMENT_TIMEOUT: Final = timedelta(seconds=15)
_MAX_IDENTIFIER_BYTES: Final = 63
_schemas: Final[WeakKeyDictionary[Connection[Any], str]] = WeakKeyDictionary()
_roles: Final[WeakKeyDictionary[Connection[Any], Roles]] = WeakKeyDictionary()

_SESSION_TIMEOUT_SETTINGS: Final[Mapping[str, str]] = {
    "lock_timeout": "5s",
    "idle_in_transaction_session_timeout": "15s",
    "client_connection_check_interval": "5s",
}
"""Timeouts for every session. A login behind a pooler may change them, but not disable them."""

SHORT_LOCK_TIMEOUT_SQL: Final = "set_config('lock_timeout', '500ms', true)"
"""A short lock timeout, for a transaction that reads a table and then writes to it.

Such a transaction can deadlock with ``REINDEX``. It then times out before PostgreSQL's deadlock
detection, which runs after a second, could abort the ``REINDEX`` instead.
"""

_REQUIRED_SESSION_SETTINGS: Final[Mapping[str, str]] = {
    # Fencepost's SQL depends on these session settings, so they override the database's defaults.
    "default_transaction_isolation": "read committed",
    "standard_conforming_strings": "on",
    "array_nulls": "on",
    "DateStyle": "ISO, MDY",
    "IntervalStyle": "postgres",
    "TimeZone": "UTC",
    "jit": "off",
}

_SETTINGS_RESET_TO_DEFAULT: Final[Mapping[str, str]] = {
    "extra_float_digits": "1",
    "quote_all_identifiers": "off",
    "transform_null_equals": "off",
    "gin_fuzzy_search_limit": "0",
    "exit_on_error": "off",
    "idle_session_timeout": "0",
}
"""Settings that a direct connection resets to PostgreSQL's defaults. Pooled ones keep theirs."""

# If a TLS file cannot be read, libpq's message ends in uninitialized memory. Replace that part.
_TLS_FILE_ERROR_PATTERN: Final = re.compile(
    r'(could not (?:read|load) [a-z ]+ file "[^"]*"):.*', re.DOTALL
)
_TLS_FILE_ERROR_REPLACEMENT: Final = (
    r"\1; check that this process's user can read it, and that it is valid PEM"
)

# Keepalives detect a dead network within seconds. The database URL may override these options, for
# example because a database that sleeps while idle takes longer to accept a connection.
_TCP_OPTIONS: Final[Mapping[str, Any]] = {
    "connect_timeout": 3,
    "keepalives_idle": 10,
    "keepalives_interval": 5,
    "keepalives_count": 3,
    "tcp_user_timeout": 10_000,
}


def connect(
    url: str,
    *,
    role: DatabaseRole,
    schema: str | None = None,
    name: str = "fencepost",
    statement_limit: timedelta = STATEMENT_TIMEOUT,
) -> Connection[Any]:
    """Open an autocommit connection in one of our roles, with our session settings.

    The login must be a member of the role. ``name`` appears in ``pg_stat_activity``. Without
    ``schema``, it is that of the installation which is there.

    Raises:
        DatabaseUnavailableError: the server cannot be reached.
        SchemaError: the database has not been migrated.
        SettingsError: the login may not take the role, or lacks a required setting.
    """
    with translate_database_errors():
        conn = _open_autocommit_connection(url, name)
    try:
        with translate_database_errors():
            configure_database_session(
                conn, role=role, schema=schema, statement_limit=statement_limit
            )
    except BaseException:
        conn.close()
        raise
    return conn


def connect_to_source(url: str) -> Connection[Any]:
    """Open an autocommit connection to an application's database, and set nothing on it.

    Of several hosts, the first that accepts writes is chosen, unless the URL says otherwise.
    """
    options = conninfo_to_dict(url)
    has_several_hosts = any("," in str(options.get(key)) for key in ("host", "hostaddr"))
    if has_several_hosts and "target_session_attrs" not in options:
        url = make_conninfo(url, target_session_attrs="read-write")
    conn = _open_autocommit_connection(url, "fencepost relay check")
    conn.prepare_threshold = None
    return conn


def _open_autocommit_connection(url: str, name: str) -> Connection[Any]:
    tcp_options = {
        key: _TCP_OPTIONS[key] for key in _TCP_OPTIONS.keys() - conninfo_to_dict(url).keys()
    }
    # Force the client encoding to UTF-8, because queries.py encodes array parameters in UTF-8.
    return psycopg.connect(
        url, autocommit=True, application_name=name, client_encoding="utf8", **tcp_options
    )


def connect_without_role(url: str, *, timeout: int | None = None) -> Connection[Any]:
    """Open an autocommit connection for administration, without taking one of our roles."""
    return psycopg.connect(url, autocommit=True, client_encoding="utf8", connect_timeout=timeout)


def configure_database_session(
    conn: Connection[Any],
    *,
    role: DatabaseRole,
    schema: str | None,
    statement_limit: timedelta = STATEMENT_TIMEOUT,
) -> None:
    """Set the role, schema, timeouts and adapters of a new autocommit connection.

    Behind a transaction pooler, session settings would leak to other clients, so they are only
    checked. Each program then needs its own login that has them, ``statement_timeout`` included.

    Raises:
        SchemaError: the Fencepost roles do not exist.
        SettingsError: the login may not take the role, or lacks a required setting.
    """
    # psycopg would pick int2, int4 or int8 by value, and prepare a statement for each.
    conn.adapters.register_dumper(int, Int8Dumper)
    set_json_dumps(to_json_bytes, conn)
    if role == "worker":
        register_replacing_dumpers(conn)
    schema = choose_schema(conn, schema)
    settings = {
        "search_path": f'"{schema}", pg_temp',
        **_REQUIRED_SESSION_SETTINGS,
        "statement_timeout": format_postgres_duration(statement_limit),
        **_SESSION_TIMEOUT_SETTINGS,
    }
    is_pooled = is_transaction_pooled(conn)
    # Behind a pooler, only workers need synchronous_commit on. For the other roles, the
    # webhook_durable triggers and fencepost_insert_events make commits durable.
    if role == "worker" or not is_pooled:
        settings |= _synchronous_commit_override(conn)
    if is_pooled:
        # Do not prepare statements: the next transaction may get another server connection.
        conn.prepare_threshold = None
        if read_single_login(conn, schema):
            raise SettingsError(
                "An installation without roles cannot run through a pooler in transaction mode; set"
                " FENCEPOST_DATABASE_URL to the database's own address."
            )
        _roles[conn] = read_roles(conn, schema) or USUAL_ROLES
        _require_session_settings(conn, {"role": _roles[conn].of(role), **settings})
        return
    take_role(conn, role, schema)
    _set_session_settings(conn, {**_SETTINGS_RESET_TO_DEFAULT, **settings})


def find_schema(conn: Connection[Any]) -> str:
    """Return the schema of the database's installation, or the one that a first would get.

    Raises:
        SettingsError: there are several, so FENCEPOST_SCHEMA must choose.
    """
    with conn.cursor(row_factory=tuple_row) as cur:
        ((schema,),) = cur.execute(_SQL.read_default_schema)
    if schema is None:
        raise SettingsError(SEVERAL_INSTALLATIONS_MESSAGE)
    return str(schema)


def choose_schema(conn: Connection[Any], configured: str | None) -> str:
    """Return the configured schema or else the one that is found, and keep it for ``schema_of``."""
    _schemas[conn] = configured or find_schema(conn)
    return _schemas[conn]


def schema_of(conn: Connection[Any]) -> str:
    """Return the schema that a connection was opened for. For one of ours, this runs no query."""
    return _schemas.get(conn) or find_schema(conn)


def read_single_login(conn: Connection[Any], schema: str) -> str | None:
    """Return the login that owns an installation without roles, or None for any other."""
    ((login,),) = conn.execute(_SQL.read_single_login, {"views": views_of(schema)})
    return cast("str | None", login)


def read_roles(conn: Connection[Any], schema: str) -> Roles | None:
    """Return an installation's roles, or None if it is not migrated or has none."""
    ((prefix,),) = conn.execute(_SQL.read_role_prefix, {"schema": schema})
    return Roles(prefix) if prefix else None


def roles_of(conn: Connection[Any]) -> Roles:
    """Return the roles of a connection's installation. For one of ours, this runs no query."""
    return _roles.get(conn) or read_roles(conn, schema_of(conn)) or USUAL_ROLES


def take_role(conn: Connection[Any], role: DatabaseRole, schema: str) -> None:
    """Act in one of the installation's roles, or as the owner of an installation without roles."""
    single_login = read_single_login(conn, schema)
    roles = read_roles(conn, schema)
    _roles[conn] = roles or USUAL_ROLES
    name = single_login or _roles[conn].of(role)
    try:
        conn.execute(sql.SQL("SET ROLE {}").format(sql.Identifier(name)))
    except (psycopg.errors.InvalidParameterValue, psycopg.errors.InsufficientPrivilege) as error:
        # Advise no grant then: the usual roles may be those of another installation.
        if not (roles or single_login):
            raise SchemaError(
                f"The schema {schema} has no Fencepost roles yet; check any FENCEPOST_SCHEMA, or"
                " run `fencepost migrate`. If the login cannot create roles, add --without-roles."
            ) from error
        advice = f"run as an administrator: GRANT {name} TO {quote_name(conn.info.user)}"
        if role == "owner":
            advice = f"use the login that migrates. If this one is to migrate, {advice}"
        if single_login:
            advice = "this installation has no roles, so use that login"
        raise SettingsError(
            f"The login {conn.info.user!r} may not act as {name}; {advice}"
        ) from error


def force_index_scans(conn: Connection[Any]) -> None:
    """Force index scans and generic plans, for a connection that repeats small statements.

    Otherwise a plan that was cached while a table was tiny would scan the whole table for every row
    of a burst, until the next ANALYZE. And once the table has grown, PostgreSQL would find the
    generic plan costlier than its earlier ones, and plan every claim anew. Behind a pooler no plan
    is cached, so this does nothing.
    """
    if conn.prepare_threshold is not None:
        conn.execute(
            "SET enable_seqscan = off; SET enable_bitmapscan = off;"
            " SET plan_cache_mode = force_generic_plan"
        )
        # Prepare statements at once: planning a claim takes 20 ms, and always gives the same plan.
        # From here on, a call cannot run several statements.
        conn.prepare_threshold = 0


def configure_migration_session(conn: Connection[Any]) -> None:
    """Override the database's own settings on a direct connection, and lift its time limits."""
    settings = {
        **_SETTINGS_RESET_TO_DEFAULT,
        **_REQUIRED_SESSION_SETTINGS,
        **_synchronous_commit_override(conn),
        "statement_timeout": "0",
        "idle_in_transaction_session_timeout": "0",
        # Citus would repeat our DDL on its other nodes, as a role that cannot log in.
        # Without Citus this is an unused custom setting.
        "citus.enable_ddl_propagation": "off",
    }
    if conn.info.server_version >= 170000:  # noqa: PLR2004 - the setting is new in 17
        settings["transaction_timeout"] = "0"
    _set_session_settings(conn, settings)


def _set_session_settings(conn: Connection[Any], settings: Mapping[str, str]) -> None:
    conn.execute(
        "SELECT set_config(name, setting, false)"
        " FROM unnest(%s::text[], %s::text[]) AS s(name, setting)",
        (list(settings), list(settings.values())),
    )


def is_through_pooler(conn: Connection[Any]) -> bool:
    """Return whether any pooler or proxy is in between. See also ``is_transaction_pooled``."""
    return server_pid(conn) != conn.info.backend_pid


def views_of(schema: str) -> str:
    """Return the name of the schema with the tenants' views, within PostgreSQL's 63 bytes."""
    name = f"{schema}_fencepost_tenant".encode()
    if len(name) > _MAX_IDENTIFIER_BYTES:
        return f"fencepost_{zlib.crc32(name):x}"
    return name.decode()


def confine_to_tenant(conn: Connection[Any], tenant: str, *, schema: str | None = None) -> None:
    """Restrict the current transaction to one tenant's rows.

    Table names then resolve to the tenant's views, and a query of a table without a view fails. The
    settings end with the transaction, so this is safe behind a pooler.
    """
    schema = schema or schema_of(conn)
    views = views_of(schema)
    path = f'"{views}", "{schema}", pg_temp'
    params = {"views": views, "path": path, "tenant": tenant, "role": roles_of(conn).tenant}
    conn.execute(_SQL.confine_to_tenant, params)


def set_statement_timeout(conn: Connection[Any], limit: timedelta) -> None:
    """Set the statement timeout for the current transaction."""
    conn.execute(
        "SELECT set_config('statement_timeout', %s, true)", (format_postgres_duration(limit),)
    )


def set_short_lock_timeout(conn: Connection[Any]) -> None:
    """Set the short lock timeout ``SHORT_LOCK_TIMEOUT_SQL`` for the current transaction."""
    conn.execute(f"SELECT {SHORT_LOCK_TIMEOUT_SQL}")


def set_timeout_and_async_commit(conn: Connection[Any], limit: timedelta) -> None:
    """Set the statement timeout for the current transaction, and make its commit asynchronous.

    Use this only for work that can be redone: a crash may undo the batch along with its recorded
    progress. Any later synchronous commit makes the batch durable too. A batch that publishes
    events or writes to the audit log still commits synchronously.
    """
    conn.execute(
        "SELECT set_config('statement_timeout', %s, true),"
        " set_config('synchronous_commit', 'off', true)",
        (format_postgres_duration(limit),),
    )


def format_postgres_duration(limit: timedelta) -> str:
    """Format a duration as a PostgreSQL setting."""
    return f"{limit // timedelta(milliseconds=1)}ms"


def _synchronous_commit_override(conn: Connection[Any]) -> dict[str, str]:
    """Return a setting that turns ``synchronous_commit`` on if it is off, and otherwise none."""
    row = conn.execute("SELECT current_setting('synchronous_commit') = 'off'").fetchone()
    return {"synchronous_commit": "on"} if row is not None and row[0] else {}


def _require_session_settings(conn: Connection[Any], wanted: Mapping[str, str]) -> None:
    """Raise SettingsError, with the SQL that fixes it, if the login lacks a wanted setting."""
    with conn.cursor(row_factory=tuple_row) as cur:
        current = cur.execute(
            "SELECT name, current_setting(name) FROM unnest(%s::text[]) AS s(name)", (list(wanted),)
        ).fetchall()
        identity_rows = cur.execute(
            "SELECT session_user::text, current_database()::text"
        ).fetchall()
    wrong_settings = [
        name
        for name, setting in current
        if not _is_session_setting_acceptable(name, setting, wanted[name])
    ]
    if not wrong_settings:
        return
    login, database = map(sql.Identifier, identity_rows[0])
    statements = []
    remedy = "Connect directly, or run as an administrator"
    if wanted["role"] == roles_of(conn).owner and "role" in wrong_settings:
        # The login that migrates may own the application's tables, and would lose its rights there.
        login = sql.Identifier("webhooks_admin")
        statements.append(sql.SQL("CREATE ROLE {} LOGIN").format(login))
        remedy = (
            "Unless you can connect directly, use a new login for this command. Give it a password,"
            " after you have run this as an administrator"
        )
        wrong_settings = list(wanted)
    statements.append(sql.SQL("GRANT {} TO {}").format(sql.Identifier(wanted["role"]), login))
    for name in wrong_settings:
        # search_path is a list, so each of its schemas needs a literal of its own.
        values = wanted[name].rsplit(", ", 1) if name == "search_path" else [wanted[name]]
        statements.append(
            sql.SQL("ALTER ROLE {} IN DATABASE {} SET {} = {}").format(
                login,
                database,
                sql.Identifier(name),
                sql.SQL(", ").join(sql.Literal(value.strip('"')) for value in values),
            )
        )
    fix_sql = "; ".join(requote(one.as_string(conn)) for one in statements)
    raise SettingsError(
        "The database is reached through a pooler in transaction mode, so each program needs its"
        f" own login with the required settings. {remedy}: {fix_sql}; and let the pooler RECONNECT"
    )


def _is_session_setting_acceptable(name: str, setting: str, wanted: str) -> bool:
    if name in _SESSION_TIMEOUT_SETTINGS or name == "statement_timeout":
        return setting != "0"
    return setting.replace('"', "") == wanted.replace('"', "")


@contextmanager
def translate_database_errors() -> Iterator[None]:
    """Translate outages, pool timeouts and encoding errors into our exceptions."""
    try:
        yield
    except psycopg.Error as error:
        if translated := unstorable_text_error(error):
            raise translated from error
        if is_database_outage(error):
            text = _TLS_FILE_ERROR_PATTERN.sub(_TLS_FILE_ERROR_REPLACEMENT, str(error))
            message = " ".join(text.split())[:300]
            raise DatabaseUnavailableError(f"The database cannot be reached: {message}") from error
        raise


def is_database_outage(error: psycopg.Error) -> bool:
    """Return whether an error means that the server is unavailable.

    Connection failures have no SQLSTATE. Class 08 is a connection exception, 57P a shutdown or
    startup, and 53 a lack of connections or disk. 25P03 and 25P04 mean that the server closed a
    stalled transaction's connection, which happens on an overloaded machine.
    """
    # Test the transaction timeouts first: psycopg raises them as InternalError.
    if error.sqlstate in {"25P03", "25P04"}:
        return True
    if not isinstance(error, psycopg.OperationalError | psycopg.InterfaceError):
        return False
    state = error.sqlstate
    return state is None or state[:2] in {"08", "53"} or state[:3] == "57P"

"""Connections to PostgreSQL: how they are opened, and what their errors become."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from datetime import timedelta
from typing import Any, Final, Literal

import psycopg
from psycopg import Connection, sql
from psycopg.rows import tuple_row
from psycopg.types.json import set_json_dumps
from psycopg.types.numeric import Int8Dumper
from psycopg_pool import PoolTimeout

from fencepost.errors import DatabaseUnavailableError, SchemaError, SettingsError
from fencepost.store.queries import to_json

# What a session must be like: set on one of our own, asked of one that a pooler lends.

Role = Literal["owner", "worker", "dashboard", "producer"]

STATEMENT_LIMIT: Final = timedelta(seconds=15)

_LIMITS: Final[Mapping[str, str]] = {
    "lock_timeout": "5s",
    "idle_in_transaction_session_timeout": "15s",
    "client_connection_check_interval": "5s",
}
"""A login behind a pooler may bring others, but not none."""

_TERMS: Final[Mapping[str, str]] = {
    # What the statements were written for, whatever the database's own defaults are.
    "default_transaction_isolation": "read committed",
    "standard_conforming_strings": "on",
    "array_nulls": "on",
    "DateStyle": "ISO, MDY",
    "IntervalStyle": "postgres",
    "TimeZone": "UTC",
    "jit": "off",
}

_DEFAULTS: Final[Mapping[str, str]] = {
    "extra_float_digits": "1",
    "quote_all_identifiers": "off",
    "transform_null_equals": "off",
    "gin_fuzzy_search_limit": "0",
    "exit_on_error": "off",
    "idle_session_timeout": "0",
}
"""PostgreSQL's defaults, restored on direct connections. Logins behind a pooler may differ."""


def prepare(
    conn: Connection[Any], *, role: Role, schema: str, statement_limit: timedelta = STATEMENT_LIMIT
) -> None:
    """Prepare a fresh autocommit connection: role, schema, limits, one type for integers.

    A pooler that lends connections by the transaction would hand whatever is set here to
    the next client, of ours or not, and give us the next time another connection. Behind one,
    nothing is set: the login must bring it all, and each program have a login of its own.

    Args:
        conn: nothing was executed on it.
        role: whose rights to take.
        schema: where the tables live.
        statement_limit: no statement may take longer; behind a pooler, the login's.

    Raises:
        SchemaError: there are no such roles.
        SettingsError: the login may not take the role, or does not bring what it must.
    """
    # One text, one prepared statement: psycopg would pick int2, int4 or int8 by value.
    conn.adapters.register_dumper(int, Int8Dumper)
    set_json_dumps(to_json, conn)
    settings = {
        "search_path": f'"{schema}", pg_temp',
        **_TERMS,
        "statement_timeout": in_words(statement_limit),
        **_LIMITS,
    }
    if role == "worker":
        settings |= _durable(conn)
    if is_lent(conn):
        conn.prepare_threshold = None  # who prepares a statement is not always who executes it
        _require(conn, {"role": f"fencepost_{role}", **settings})
        return
    try:
        conn.execute(sql.SQL("SET ROLE {}").format(sql.Identifier(f"fencepost_{role}")))
    except psycopg.errors.InvalidParameterValue as error:
        raise SchemaError(
            "This database has no Fencepost roles yet; run `fencepost migrate`."
        ) from error
    except psycopg.errors.InsufficientPrivilege as error:
        raise SettingsError(
            f"The login {conn.info.user!r} may not act as fencepost_{role};"
            f" run as an administrator: GRANT fencepost_{role} TO {conn.info.user}"
        ) from error
    _set(conn, {**_DEFAULTS, **settings})


def prepare_for_migration(conn: Connection[Any]) -> None:
    """Override the database's own settings on a direct connection, and lift its time limits."""
    settings = {
        **_DEFAULTS,
        **_TERMS,
        "statement_timeout": "0",
        "idle_in_transaction_session_timeout": "0",
        # Citus would repeat our DDL on its other nodes, as a role that cannot log in.
        # Without Citus this is an unused custom setting.
        "citus.enable_ddl_propagation": "off",
    }
    if conn.info.server_version >= 170000:  # noqa: PLR2004 - the first with this setting
        settings["transaction_timeout"] = "0"
    _set(conn, settings)


def _set(conn: Connection[Any], settings: Mapping[str, str]) -> None:
    conn.execute(
        "SELECT set_config(name, setting, false)"
        " FROM unnest(%s::text[], %s::text[]) AS s(name, setting)",
        (list(settings), list(settings.values())),
    )


def is_lent(conn: Connection[Any]) -> bool:
    """Tell whether a pooler lends it: to its clients it names processes of its own invention."""
    row = conn.execute("SELECT pg_backend_pid()").fetchone()
    return row is not None and row[0] != conn.info.backend_pid


def limit_statements(conn: Connection[Any], limit: timedelta) -> None:
    """Let no statement of this transaction take longer, and say nothing of the next."""
    conn.execute("SELECT set_config('statement_timeout', %s, true)", (in_words(limit),))


def begin_batch(conn: Connection[Any], limit: timedelta) -> None:
    """Limit the statements of this transaction, whose end need not wait for the disk.

    For work that can be done again: a crash takes back a whole batch, with the note of how far it
    went. Whoever builds on it commits later, and with that this is on the disk as well.
    """
    conn.execute(
        "SELECT set_config('statement_timeout', %s, true),"
        " set_config('synchronous_commit', 'off', true)",
        (in_words(limit),),
    )


def in_words(limit: timedelta) -> str:
    """Write a duration as PostgreSQL's settings have it."""
    return f"{limit // timedelta(milliseconds=1)}ms"


def _durable(conn: Connection[Any]) -> dict[str, str]:
    """Give what a worker's session lacks: a token that a crash takes back is handed out twice."""
    row = conn.execute("SELECT current_setting('synchronous_commit') = 'off'").fetchone()
    return {"synchronous_commit": "on"} if row is not None and row[0] else {}


def _require(conn: Connection[Any], wanted: Mapping[str, str]) -> None:
    """Look whether the login brings what it must; when not, say how it is given that."""
    with conn.cursor(row_factory=tuple_row) as cur:
        there = cur.execute(
            "SELECT name, current_setting(name) FROM unnest(%s::text[]) AS s(name)", (list(wanted),)
        ).fetchall()
        who = cur.execute("SELECT session_user::text, current_database()::text").fetchall()
    lacking = [name for name, setting in there if not _will_do(name, setting, wanted[name])]
    if not lacking:
        return
    login, database = map(sql.Identifier, who[0])
    statements = [sql.SQL("GRANT {} TO {}").format(sql.Identifier(wanted["role"]), login)]
    for name in lacking:
        # A list of names must not become one name.
        values = wanted[name].rsplit(", ", 1) if name == "search_path" else [wanted[name]]
        statements.append(
            sql.SQL("ALTER ROLE {} IN DATABASE {} SET {} = {}").format(
                login,
                database,
                sql.Identifier(name),
                sql.SQL(", ").join(sql.Literal(value.strip('"')) for value in values),
            )
        )
    listed = "; ".join(one.as_string(conn) for one in statements)
    raise SettingsError(
        "The database is reached through a pooler, where each program needs a login of its own,"
        " which brings its settings. Use a direct address, or run as an administrator:"
        f" {listed}; and let the pooler RECONNECT"
    )


def _will_do(name: str, setting: str, wanted: str) -> bool:
    if name in _LIMITS or name == "statement_timeout":
        return setting != "0"
    return setting.replace('"', "") == wanted.replace('"', "")


# Connections to PostgreSQL: how they are opened, and what their errors become.

# A dead network is noticed within seconds; the server forgets a dead client as fast.
_CONNECTION: dict[str, Any] = {
    "connect_timeout": 3,
    "keepalives_idle": 10,
    "keepalives_interval": 5,
    "keepalives_count": 3,
    "tcp_user_timeout": 10_000,
    "client_encoding": "utf8",  # whatever the database's is: arrays go as bytes of ours
}


def connect(
    url: str,
    *,
    role: Role,
    schema: str = "public",
    name: str = "fencepost",
    statement_limit: timedelta = STATEMENT_LIMIT,
) -> Connection[Any]:
    """Open a connection that acts as ``fencepost_<role>`` in Fencepost's schema.

    It is in autocommit: each statement is its own transaction, and a longer one is
    begun with ``conn.transaction()`` by whoever needs it.

    Args:
        url: a libpq connection string; its login must be a member of the role.
        role: whose rights to take.
        schema: where the tables live.
        name: shown in ``pg_stat_activity``.
        statement_limit: no statement may take longer; behind a pooler, the login's.

    Raises:
        DatabaseUnavailableError: the server does not answer.
        SchemaError: it answers, and was not migrated.
        SettingsError: it answers, and refuses this login or this role, or is behind a pooler
            and the login does not bring what a session must.
    """
    with errors_as_ours():
        conn = psycopg.connect(url, autocommit=True, application_name=name, **_CONNECTION)
    try:
        with errors_as_ours():
            prepare(conn, role=role, schema=schema, statement_limit=statement_limit)
    except BaseException:
        conn.close()
        raise
    return conn


def connect_as_login(url: str, *, timeout: int | None = None) -> Connection[Any]:
    """Open an autocommit connection for administration, without taking one of our roles."""
    return psycopg.connect(url, autocommit=True, client_encoding="utf8", connect_timeout=timeout)


@contextmanager
def errors_as_ours() -> Iterator[None]:
    """Turn psycopg's 'no server' errors into ours; everything else passes through.

    Raises:
        DatabaseUnavailableError: the connection is gone, or none could be had.
    """
    try:
        yield
    except PoolTimeout as error:
        raise DatabaseUnavailableError("No database connection came free in time.") from error
    except psycopg.Error as error:
        if is_outage(error):
            raise DatabaseUnavailableError(
                f"The database cannot be reached: {_one_line(error)}"
            ) from error
        raise


def is_outage(error: psycopg.Error) -> bool:
    """Tell whether an error means that the server is away, and not that a statement was wrong.

    Connection failures carry no SQLSTATE; class 08 is a connection exception, 57P a
    server that is shutting down or starting, 53 a server out of connections or disk. 25P03 and
    25P04 say that it closed a connection whose transaction stood still, as on a machine that has
    too much to do.
    """
    if error.sqlstate in {"25P03", "25P04"}:  # to psycopg these are internal errors
        return True
    if not isinstance(error, psycopg.OperationalError | psycopg.InterfaceError):
        return False
    state = error.sqlstate
    return state is None or state[:2] in {"08", "53"} or state[:3] == "57P"


def _one_line(error: BaseException) -> str:
    return " ".join(str(error).split())[:300]

"""What a database already holds, and the login of the services."""

from itertools import count
from typing import Any, Final, LiteralString

from psycopg import Connection, errors, sql

from fencepost.store.queries import load_named_statements
from fencepost.store.roles import Roles
from fencepost.store.rows import fetch_column, fetch_value

_SQL: Final = load_named_statements("installation/setup.sql")
_LOGIN_NAME: Final = "fencepost_login"


def list_installations(conn: Connection[Any]) -> list[str]:
    """Return the schemas that hold Fencepost."""
    return fetch_column(conn, _SQL.list_installations)


def has_keys_in_use(conn: Connection[Any], schema: str) -> bool:
    """Return whether anything is encrypted, or a worker runs. If in doubt, return True."""
    if not fetch_value(conn, _SQL.may_use_schema, {"schema": schema}):
        return True
    conn.execute(sql.SQL("SET search_path = {}").format(sql.Identifier(schema)))
    queries = (_SQL.has_payloads, _SQL.has_endpoints, _SQL.has_sources, _SQL.has_workers)
    return any(_may_be_true(conn, query) for query in queries)


def _may_be_true(conn: Connection[Any], query: LiteralString) -> bool:
    try:
        return bool(fetch_value(conn, query))
    except errors.UndefinedTable, errors.UndefinedFunction:  # an older or unfinished schema
        return False
    except errors.InsufficientPrivilege:
        return True


def read_poolers_suffix(conn: Connection[Any]) -> str:
    """Return what a pooler takes off the login's name, such as Supabase's ``.PROJECT``."""
    login = str(fetch_value(conn, _SQL.read_login))
    return conn.info.user.removeprefix(login) if conn.info.user.startswith(login) else ""


def list_roles(conn: Connection[Any]) -> list[str]:
    """Return the names of the server's roles and logins."""
    return fetch_column(conn, _SQL.list_roles)


def find_free_login_name(conn: Connection[Any]) -> str:
    """Return a name for the services' login. One that exists keeps its password."""
    taken = list_roles(conn)
    names = (_LOGIN_NAME if number == 1 else f"{_LOGIN_NAME}_{number}" for number in count(1))
    return next(name for name in names if name not in taken)


def create_login_statement(name: str, password: str, roles: Roles) -> sql.Composed:
    """Return the statement that creates the services' login."""
    names = sql.SQL(", ").join(map(sql.Identifier, (roles.worker, roles.dashboard, roles.producer)))
    return sql.SQL(_SQL.create_login).format(
        login=sql.Identifier(name), password=password, roles=names
    )


def create_login(conn: Connection[Any], name: str, password: str, roles: Roles) -> None:
    """Create the services' login. The server gets a hash of the password, if it takes one."""
    hashed = conn.pgconn.encrypt_password(password.encode(), name.encode(), b"scram-sha-256")
    with conn.transaction():
        try:
            with conn.transaction():
                conn.execute(create_login_statement(name, hashed.decode(), roles))
        except errors.InternalError_:  # as on Neon
            conn.execute(create_login_statement(name, password, roles))
        if not fetch_value(conn, _SQL.may_everyone_connect):
            grant = sql.SQL("GRANT CONNECT ON DATABASE {} TO {}")
            conn.execute(grant.format(sql.Identifier(conn.info.dbname), sql.Identifier(name)))

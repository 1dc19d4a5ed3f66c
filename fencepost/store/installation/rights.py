"""The roles, schemas and rights that a migration needs before it can create anything.

Managed servers have no superuser, so statements that the login may not run are listed for an
administrator.
"""

import random
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any, Final, LiteralString, NamedTuple

from psycopg import Connection, errors, sql

from fencepost.errors import SchemaError
from fencepost.store.connections import read_roles, read_single_login, views_of
from fencepost.store.installation import own_roles, without_roles
from fencepost.store.roles import USUAL_ROLES, Roles
from fencepost.text import requote

_ROLE_EXISTS_SQL: Final = "SELECT FROM pg_roles WHERE rolname = %s"
_SCHEMA_EXISTS_SQL: Final = "SELECT FROM pg_namespace WHERE nspname = %s"
_SCHEMA_NOT_OWNED_SQL: Final = f"{_SCHEMA_EXISTS_SQL} AND NOT pg_has_role(nspowner, 'USAGE')"
_IS_ROLE_MEMBER_SQL: Final = (
    "SELECT FROM pg_roles m, pg_roles r"
    " WHERE m.rolname = %s AND r.rolname = %s AND pg_has_role(m.oid, r.oid, %s)"
)
_HAS_SCHEMA_PRIVILEGE_SQL: Final = (
    "SELECT FROM pg_roles r, pg_namespace n"
    " WHERE r.rolname = %s AND n.nspname = %s AND has_schema_privilege(r.oid, n.oid, %s)"
)
_OWNS_INSTALLATION_SQL: Final = (
    "SELECT FROM pg_tables"
    " WHERE schemaname = %s AND tablename = 'fencepost_schema_version' AND tableowner = %s"
)
# Since PostgreSQL 16, CREATEROLE does not allow granting a role that another login has made.
_MAY_GRANT_ROLE_SQL: Final = (
    "SELECT FROM pg_roles WHERE rolname = current_user AND (rolsuper OR (rolcreaterole AND ("
    " current_setting('server_version_num')::int < 160000"
    " OR coalesce(pg_has_role(to_regrole(%s), 'MEMBER WITH ADMIN OPTION'), true))))"
)
_WITHOUT_ROLES_ADVICE: Final = " Where nobody may create or grant roles, add --without-roles."
_PERMISSION_ERRORS: Final = (
    errors.InsufficientPrivilege,
    # A role or schema is missing if the statement that would have created it was refused.
    errors.UndefinedObject,
    errors.InvalidSchemaName,
)


class _SetupStep(NamedTuple):
    """A setup statement, the right needed to run it, and a query that has a row once it is done."""

    statement: sql.Composed
    right: str
    query: LiteralString
    params: tuple[str, ...]
    is_required: bool = True
    is_repeated: bool = False
    """Whether to grant a right that the role already has, as it may have it only through PUBLIC."""


def create_roles_and_schemas(
    conn: Connection[Any], schema: str, *, may_lack_roles: bool = False
) -> Roles | None:
    """Create the roles and the schemas, as the login itself. Return the roles, if it has some.

    With ``may_lack_roles``, a login that can neither create nor use the roles goes without them.
    Such an installation stays so until a login that can have them migrates it.

    Raises:
        SchemaError: the login lacks rights. It names them, and the statements that need them.
    """
    # Look up the login's name for use in GRANT. Granting to the keyword for the current user
    # crashes a Supabase server whose supautils is older than 3.2.3.
    ((login,),) = conn.execute("SELECT current_user::text").fetchall()
    single_login = read_single_login(conn, schema)
    # The services still run as the single login when an administrator gives them roles.
    members = dict.fromkeys([login, single_login or login])
    roles = _claim_roles(conn, schema)
    failed_steps = _run_steps(conn, _iter_role_steps(conn, roles, members))
    could_lack_roles = bool(failed_steps) and _could_lack_roles(conn, roles, login, schema)
    if could_lack_roles and (may_lack_roles or single_login):
        _raise_if_required(
            conn, login, _run_steps(conn, _iter_own_schema_steps(conn, login, schema))
        )
        without_roles.mark(conn, schema)
        return None
    failed_steps += _run_steps(conn, _iter_schema_steps(conn, roles, schema))
    _raise_if_required(conn, login, failed_steps, _WITHOUT_ROLES_ADVICE if could_lack_roles else "")
    without_roles.unmark(conn, schema)
    if mark := own_roles.plan_mark(conn, roles, schema):
        _execute_if_permitted(conn, mark)
    # pg_read_all_stats shows the age of other logins' transactions, but also every statement of the
    # server. So only the owner role gets it, and the services ask a function for that age.
    admin_of_stats = (login, "pg_read_all_stats", "MEMBER WITH ADMIN OPTION")
    if _query_returns_row(conn, _IS_ROLE_MEMBER_SQL, admin_of_stats):
        grant = _sql_with_identifiers("GRANT pg_read_all_stats TO {}", roles.owner)
        _execute_if_permitted(conn, grant)
    return roles


def may_grant_roles(conn: Connection[Any], roles: Roles) -> bool:
    """Return whether this login may create these roles or another login, and grant them."""
    return _query_returns_row(conn, _MAY_GRANT_ROLE_SQL, (roles.worker,))


def _claim_roles(conn: Connection[Any], schema: str) -> Roles:
    """Choose the roles so that two first migrations at once do not both take the usual ones.

    No lock spans databases. So each leaves its mark first, and then looks for the other's.
    """
    roles = own_roles.choose_roles(conn, schema)
    if roles != USUAL_ROLES or read_roles(conn, schema) or not may_grant_roles(conn, roles):
        return roles
    _run_steps(conn, iter([_create_role_step(roles.owner), _create_schema_step(conn, schema)]))
    mark = _sql_with_identifiers("USAGE ON SCHEMA {}", schema)
    owner = sql.Identifier(roles.owner)
    _execute_if_permitted(conn, sql.SQL("GRANT {} TO {}").format(mark, owner))
    if not own_roles.is_taken(conn, roles, schema):
        return roles
    _execute_if_permitted(conn, sql.SQL("REVOKE {} FROM {}").format(mark, owner))
    return own_roles.name_own_roles(conn, schema)


def _could_lack_roles(conn: Connection[Any], roles: Roles, login: str, schema: str) -> bool:
    """Return whether the login has none of our roles, and no installation here would lose them."""
    return not (
        any(
            _query_returns_row(conn, _IS_ROLE_MEMBER_SQL, (login, role, "MEMBER"))
            for role in (roles.owner, roles.worker, roles.dashboard)
        )
        or _query_returns_row(conn, _OWNS_INSTALLATION_SQL, (schema, roles.owner))
    )


def _run_steps(conn: Connection[Any], steps: Iterator[_SetupStep]) -> list[_SetupStep]:
    """Return the steps that failed. Each is built only after the previous one was tried."""
    return [step for step in steps if not _run_and_verify_step(conn, step)]


def _raise_if_required(
    conn: Connection[Any], login: str, failed_steps: Sequence[_SetupStep], advice: str = ""
) -> None:
    if any(step.is_required for step in failed_steps):
        rights = "; ".join(dict.fromkeys(step.right for step in failed_steps if step.right))
        statements = " ".join(
            f"{requote(step.statement.as_string(conn))};" for step in failed_steps
        )
        raise SchemaError(
            f"The login {login!r} may not prepare this database. It lacks: {rights}.{advice}"
            " Use the owner's login or, if this one is to migrate, have an administrator run this"
            f" in the database {conn.info.dbname!r} first: {statements}"
        )


def _iter_role_steps(
    conn: Connection[Any], roles: Roles, logins: Iterable[str]
) -> Iterator[_SetupStep]:
    # Since PostgreSQL 16, CREATEROLE covers only the roles that the login created, and a role's
    # creator can grant it but cannot SET ROLE to it.
    is_16_or_later = conn.info.server_version >= 160000  # noqa: PLR2004 - libpq's number for version 16
    membership_kind = "SET" if is_16_or_later else "MEMBER"
    existing = [role for role in roles.all if _query_returns_row(conn, _ROLE_EXISTS_SQL, (role,))]
    yield from map(_create_role_step, roles.all)
    memberships = [(role, login) for login in logins for role in roles.for_logins]
    memberships.append((roles.tenant, roles.dashboard))
    for role, member in memberships:
        right = "CREATEROLE"
        if is_16_or_later and role in existing:
            right = "ADMIN OPTION on the fencepost roles, which this server already has"
        yield _SetupStep(
            _sql_with_identifiers("GRANT {} TO {}", role, member),
            right,
            _IS_ROLE_MEMBER_SQL,
            (member, role, membership_kind),
            # The roles besides these two are granted only so that a small installation can use a
            # single login.
            is_required=role in {roles.owner, roles.tenant},
        )


def _iter_own_schema_steps(conn: Connection[Any], login: str, schema: str) -> Iterator[_SetupStep]:
    for name in (schema, views_of(schema)):
        yield _create_schema_step(conn, name)
        grant = _sql_with_identifiers("GRANT USAGE, CREATE ON SCHEMA {} TO {}", name, login)
        right = _right_to_grant_on(conn, name)
        yield _SetupStep(grant, right, _HAS_SCHEMA_PRIVILEGE_SQL, (login, name, "CREATE"))


def _iter_schema_steps(conn: Connection[Any], roles: Roles, schema: str) -> Iterator[_SetupStep]:
    for name, users in ((schema, roles.all[1:]), (views_of(schema), (roles.tenant,))):
        yield _create_schema_step(conn, name)
        right = _right_to_grant_on(conn, name)
        grant = _sql_with_identifiers("GRANT CREATE ON SCHEMA {} TO {}", name, roles.owner)
        yield _SetupStep(grant, right, _HAS_SCHEMA_PRIVILEGE_SQL, (roles.owner, name, "CREATE"))
        for role in (roles.owner, *users):
            grant = _sql_with_identifiers("GRANT USAGE ON SCHEMA {} TO {}", name, role)
            yield _SetupStep(
                grant, right, _HAS_SCHEMA_PRIVILEGE_SQL, (role, name, "USAGE"), is_repeated=True
            )


def _create_role_step(role: str) -> _SetupStep:
    statement = _sql_with_identifiers("CREATE ROLE {} NOLOGIN", role)
    return _SetupStep(statement, "CREATEROLE", _ROLE_EXISTS_SQL, (role,))


def _create_schema_step(conn: Connection[Any], name: str) -> _SetupStep:
    statement = _sql_with_identifiers("CREATE SCHEMA {}", name)
    right = f"CREATE on the database {conn.info.dbname}"
    return _SetupStep(statement, right, _SCHEMA_EXISTS_SQL, (name,))


def _right_to_grant_on(conn: Connection[Any], schema: str) -> str:
    # If the login owns the schema, or the schema is missing, a grant can fail only because an
    # earlier statement was refused. Then there is no further right to ask for.
    is_foreign = _query_returns_row(conn, _SCHEMA_NOT_OWNED_SQL, (schema,))
    return f"ownership of the schema {schema}" if is_foreign else ""


def _run_and_verify_step(conn: Connection[Any], step: _SetupStep) -> bool:
    """Run a statement if necessary, and check its effect: a refused GRANT may only warn."""
    if step.is_repeated or not _query_returns_row(conn, step.query, step.params):
        _execute_if_permitted(conn, step.statement)
    return _query_returns_row(conn, step.query, step.params)


def _execute_if_permitted(conn: Connection[Any], statement: sql.Composed) -> None:
    """Run a statement, ignoring refusals. Retry if it races with another database's migration."""
    for attempt in range(1, 21):
        try:
            with suppress(*_PERMISSION_ERRORS, errors.DuplicateObject):
                conn.execute(statement)
        except errors.UniqueViolation, errors.InternalError_:
            # Another migration changed the same role ("tuple concurrently updated"), so try again.
            threading.Event().wait(random.uniform(0, 0.02 * attempt))  # noqa: S311
        else:
            return
    conn.execute(statement)


def _query_returns_row(
    conn: Connection[Any], query: LiteralString, params: tuple[str, ...]
) -> bool:
    return conn.execute(query, params).rowcount > 0


def _sql_with_identifiers(template: LiteralString, *names: str) -> sql.Composed:
    return sql.SQL(template).format(*map(sql.Identifier, names))

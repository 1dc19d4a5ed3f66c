"""Keeps the installations of one server apart, by giving each its own roles.

An upgrade or a restored dump can leave two with the same roles. Only an administrator knows whose
login is whose, so ``doctor`` prints the statements that prepare other roles. Once their owner role
has a right on the schema, ``migrate`` hands everything over to them.
"""

import re
from collections.abc import Sequence
from itertools import count
from typing import Any, Final, NamedTuple

from psycopg import Connection, sql

from fencepost.store.connections import read_roles, views_of
from fencepost.store.installation.objects import SchemaObject
from fencepost.store.queries import load_named_statements
from fencepost.store.roles import USUAL_ROLES, Roles
from fencepost.store.rows import fetch_all, fetch_column, fetch_value
from fencepost.text import quote_name

_SQL: Final = load_named_statements("installation/own_roles.sql")
_MAX_LABEL_LENGTH: Final = 38  # with "fencepost_", a number and "_dashboard", a name has 63 bytes
_MARK: Final = "Fencepost's roles for the database "


class _Membership(NamedTuple):
    member: str
    grantor: str | None
    is_admin: bool
    roles: list[str]


class Separation(NamedTuple):
    """The statements that give an installation its own roles, in the order in which they run.

    ``grants`` and ``revocations`` cover every login that has a shared role, whoever it belongs to.
    """

    preparation: list[str]
    grants: list[str]
    revocations: list[str]


def choose_roles(conn: Connection[Any], schema: str) -> Roles:
    """Return the roles that the installation has after its next migration. This changes nothing."""
    own = name_own_roles(conn, schema)
    if own in _list_roles_with_rights(conn, schema):
        return own
    if current := read_roles(conn, schema):
        return current
    # A database that is made again, as for a restore, gets the roles that its logins still have.
    if _read_existing(conn, own) or is_taken(conn, USUAL_ROLES, schema):
        return own
    return USUAL_ROLES


def name_own_roles(conn: Connection[Any], schema: str) -> Roles:
    """Return roles that are named after the database, and that nobody else uses."""
    words = [str(fetch_value(conn, "SELECT current_database()::text"))]
    if schema not in {"webhooks", "public"}:
        words.append(schema)
    label = re.sub(r"[^a-z0-9]+", "_", "_".join(words).lower()).removeprefix("fencepost_")
    prefix = f"fencepost_{label[:_MAX_LABEL_LENGTH]}"
    candidates = (Roles(prefix if number == 1 else f"{prefix}_{number}") for number in count(1))
    return next(
        roles
        for roles in candidates
        if not is_taken(conn, roles, schema) and not any(_read_existing(conn, roles).values())
    )


def is_taken(conn: Connection[Any], roles: Roles, schema: str) -> bool:
    """Return whether another installation has these roles, is taking them, or left logins in them.

    Roles that an administrator has made in advance have no mark, and are free.
    """
    if list_other_users(conn, roles, schema, or_begun=True):
        return True
    comment = _read_owners_comment(conn, roles)
    if not comment.startswith(_MARK) or comment == _mark_of(conn):
        return False
    return bool(fetch_value(conn, _SQL.has_other_members, {"roles": list(roles.all)}))


def plan_mark(conn: Connection[Any], roles: Roles, schema: str) -> sql.Composed | None:
    """Return the statement that notes whose roles these are, since they outlive the database.

    There is none for shared roles, or if it would replace an administrator's comment.
    """
    comment, mark = _read_owners_comment(conn, roles), _mark_of(conn)
    is_replaceable = not comment or comment.startswith(_MARK)
    if comment == mark or not is_replaceable or list_other_users(conn, roles, schema):
        return None
    return sql.SQL("COMMENT ON ROLE {} IS {}").format(sql.Identifier(roles.owner), mark)


def list_other_users(
    conn: Connection[Any], roles: Roles, schema: str, *, or_begun: bool = False
) -> list[str]:
    """Return in words where the other installations are that have these roles."""
    params = {"owner": roles.owner, "schema": schema, "or_begun": or_begun}
    return fetch_column(conn, _SQL.list_other_users, params)


def plan_separation(conn: Connection[Any], shared: Roles, schema: str) -> Separation:
    """Return the statements that an administrator runs before and after ``migrate``."""
    own = name_own_roles(conn, schema)
    existing = _read_existing(conn, own)
    preparation = [
        *(f"CREATE ROLE {role};" for role in own.all if role not in existing),
        f"GRANT {own.tenant} TO {own.dashboard};",
        f"GRANT USAGE ON SCHEMA {quote_name(schema)} TO {own.owner};",
    ]
    counterparts = dict(zip(shared.all, own.all, strict=True))
    grants, revocations = [], []
    for each in fetch_all(conn, _Membership, _SQL.list_memberships, {"roles": list(shared.all)}):
        roles = ", ".join(counterparts[role] for role in each.roles)
        option = " WITH ADMIN OPTION" if each.is_admin else ""
        grants.append(f"GRANT {roles} TO {each.member}{option};")
        # Since PostgreSQL 16, even a superuser revokes only the grants of one grantor.
        grantor = f" GRANTED BY {each.grantor}" if each.grantor else ""
        revocations.append(f"REVOKE {', '.join(each.roles)} FROM {each.member}{grantor};")
    return Separation(preparation, grants, revocations)


def revoke_former_roles(
    conn: Connection[Any], schema: str, objects: Sequence[SchemaObject]
) -> None:
    """End a separation, as the owner role. If there is one, the connection leaves that role."""
    others = set(_list_roles_with_rights(conn, schema)) - {objects[0].roles}
    if not (others and objects[0].has_roles):
        return
    former = ", ".join(role for roles in others for role in roles.all)
    statements = (
        f"REVOKE ALL ON {each.object_type_in_grant} {each.address} FROM {former}"
        for each in objects
        if each.kind != "STATISTICS"
    )
    conn.execute("; ".join(statements).encode())
    # The schemas come last, because their rights show that this is still to do.
    conn.execute("RESET ROLE")
    schemas = ", ".join(sql.Identifier(name).as_string() for name in (schema, views_of(schema)))
    conn.execute(f"REVOKE ALL ON SCHEMA {schemas} FROM {former}".encode())


def _mark_of(conn: Connection[Any]) -> str:
    return f"{_MARK}{fetch_value(conn, 'SELECT current_database()::text')}"


def _read_owners_comment(conn: Connection[Any], roles: Roles) -> str:
    return str(fetch_value(conn, _SQL.read_owners_comment, {"owner": roles.owner}))


def _list_roles_with_rights(conn: Connection[Any], schema: str) -> list[Roles]:
    return list(map(Roles, fetch_column(conn, _SQL.list_role_prefixes, {"schema": schema})))


def _read_existing(conn: Connection[Any], roles: Roles) -> dict[str, bool]:
    """Return for each of the roles that exists whether it can log in."""
    return dict(conn.execute(_SQL.read_existing_roles, {"roles": list(roles.all)}).fetchall())

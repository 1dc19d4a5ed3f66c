"""Compares owners and grants with ``migrations/grants.toml``, and restores them.

Only the rights of Fencepost's roles and of PUBLIC are changed. What an administrator has granted
to other roles stays, and is reported.
"""

import re
import tomllib
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from datetime import timedelta
from functools import cache, partial
from typing import Any, Final, NamedTuple

from psycopg import Connection, sql

from fencepost.resources import resource_path
from fencepost.store.connections import views_of
from fencepost.store.installation import ddl
from fencepost.store.installation.objects import ALEMBIC_VERSION_TABLE, SchemaObject
from fencepost.store.queries import load_named_statements
from fencepost.store.roles import Roles
from fencepost.store.rows import fetch_all, fetch_column, fetch_value

_SQL: Final = load_named_statements("installation/grants.sql")

FIRST_VERSION_WITH_MAINTAIN: Final = 170000

_TENANT_VIEWS_TOML_SECTION: Final = "tenant_views"
_PRIVILEGE_PATTERN: Final = re.compile(r"([A-Z]+)(?: \(([^)]*)\))?")
_ALTER_OWNER_KIND_ORDER: Final = (
    "FUNCTION",
    "VIEW",
    "MATERIALIZED VIEW",
    "STATISTICS",
    "SEQUENCE",
    "TABLE",
)
"""Tables change owner last, because functions and views access them with their owner's rights."""


class Grant(NamedTuple):
    """One privilege on an object, or on one of its columns. ``role`` is quoted for SQL."""

    on: SchemaObject
    role: str
    privilege: str
    column: str | None


class GrantDiff(NamedTuple):
    """How the grants differ from ``grants.toml``. ``foreign`` are those to unlisted roles."""

    missing: set[Grant]
    excess: set[Grant]
    foreign: set[Grant]


class LoginPrivileges(NamedTuple):
    """What a login may do, through any of its roles."""

    name: str
    can_read: bool
    can_publish: bool


def diff_against_grants_toml(conn: Connection[Any], objects: Sequence[SchemaObject]) -> GrantDiff:
    """Compare the grants on these objects with ``grants.toml``."""
    actual = set(_read_grants_in_database(conn, objects))
    declared = {grant for each in objects for grant in _toml_grants_on_object(each)}
    if conn.info.server_version < FIRST_VERSION_WITH_MAINTAIN:
        declared = {grant for grant in declared if grant.privilege != "MAINTAIN"}
    foreign = {grant for grant in actual if grant.role not in {"PUBLIC", *grant.on.roles.all}}
    return GrantDiff(declared - actual, actual - declared - foreign, foreign)


def list_missing_schema_objects(objects: Sequence[SchemaObject]) -> list[str]:
    """Return the names of the objects that ``grants.toml`` lists and the database lacks."""
    present = {(each.is_for_tenants, each.name) for each in objects}
    declared = {
        (section == _TENANT_VIEWS_TOML_SECTION, name)
        for section, names in _read_grants_toml().items()
        for name in names
    }
    return sorted(name for _, name in declared - present)


def list_misowned_objects(objects: Sequence[SchemaObject]) -> list[SchemaObject]:
    """Return the objects that the owner role does not own."""
    return [each for each in objects if each.owner != each.due_owner and not each.is_identity]


def restore_object_ownership(
    conn: Connection[Any],
    objects: Sequence[SchemaObject],
    patience: timedelta,
    *,
    former: Roles | None = None,
) -> int:
    """Give the objects back to the owner role, as the login. Return how many were changed.

    Each change locks its table, so each has its own transaction. Publishing works in between,
    for which the owner role of ``former`` roles keeps its rights until they are all revoked.
    """
    misowned = list_misowned_objects(objects)
    # Change the owner of fencepost_schema_version last, because list_installed_objects uses
    # that owner to tell Fencepost's functions from the application's.
    misowned.sort(
        key=lambda obj: (_ALTER_OWNER_KIND_ORDER.index(obj.kind), obj.name == ALEMBIC_VERSION_TABLE)
    )
    if not misowned:
        return 0
    owner = sql.Identifier(misowned[0].due_owner).as_string()
    with conn.transaction():
        for obj in objects:
            if obj.owner != obj.due_owner and obj.kind != "STATISTICS":
                conn.execute(f"GRANT ALL ON {_grant_target_sql(obj)} TO {owner}".encode())
    for obj in misowned:
        statement = f"ALTER {obj.kind} {obj.address} OWNER TO {owner}"
        if former and obj.owner == former.owner and obj.kind != "STATISTICS":
            statement += f"; GRANT ALL ON {_grant_target_sql(obj)} TO {former.owner}"
        ddl.run_transaction_with_retries(conn, partial(conn.execute, statement.encode()), patience)
    return len(misowned)


def restore_grants(
    conn: Connection[Any], objects: Sequence[SchemaObject], *, spared: Collection[SchemaObject] = ()
) -> int:
    """Make the grants match ``grants.toml`` and return how many differed. This locks no table.

    Nothing is revoked on the objects that are ``spared``.
    """
    missing, excess, _ = diff_against_grants_toml(conn, objects)
    excess = {grant for grant in excess if grant.on not in spared}
    count = len(missing) + len(excess)
    if excess:
        _grant_or_revoke(conn, "REVOKE {} ON {} FROM {} CASCADE", excess)
        # Compare again, because revoking a privilege on a table also revokes it on the columns.
        missing = diff_against_grants_toml(conn, objects).missing
    if missing:
        _grant_or_revoke(conn, "GRANT {} ON {} TO {}", missing)
    return count


def can_assume_tenant_role(conn: Connection[Any], roles: Roles) -> bool:
    """Return whether the dashboard role is a member of the tenant role. A restore can lose that."""
    query = "SELECT pg_has_role(%(dashboard)s, to_regrole(%(tenant)s), 'MEMBER')"
    return bool(fetch_value(conn, query, {"dashboard": roles.dashboard, "tenant": roles.tenant}))


def list_roles_without_usage(conn: Connection[Any], roles: Roles, schema: str) -> list[str]:
    """Return the roles of ours that may not use a schema that they need."""
    query = "SELECT has_schema_privilege(to_regrole(%(role)s), to_regnamespace(%(name)s), 'USAGE')"
    needs = [*((role, schema) for role in roles.all), (roles.tenant, views_of(schema))]
    return [
        role
        for role, name in needs
        if fetch_value(conn, query, {"role": role, "name": f'"{name}"'}) is False
    ]


def list_logins(
    conn: Connection[Any], schema: str, objects: Sequence[SchemaObject]
) -> list[LoginPrivileges]:
    """Return the logins that can use the schema, except superusers."""
    main_objects = [each for each in objects if not each.is_for_tenants]
    publish_functions = {"webhook_publish", "webhook_publish_json", "webhook_publish_sealed"}
    params = {
        "schema": schema,
        "events": next(each.oid for each in main_objects if each.name == "webhook_events"),
        "publishing": [each.oid for each in main_objects if each.name in publish_functions],
    }
    return fetch_all(conn, LoginPrivileges, _SQL.list_logins, params)


def list_readers_missing_select(
    conn: Connection[Any], objects: Sequence[SchemaObject]
) -> list[str]:
    """Return the roles that may read new tables by default privileges, but cannot read ours."""
    tables = [each.oid for each in objects if each.kind == "TABLE"]
    return fetch_column(conn, _SQL.list_readers_missing_select, {"tables": tables})


@cache
def _read_grants_toml() -> dict[str, dict[str, str]]:
    return tomllib.loads((resource_path("migrations") / "grants.toml").read_text(encoding="utf-8"))


def _toml_grants_on_object(obj: SchemaObject) -> Iterator[Grant]:
    for section, privileges in _read_grants_toml().items():
        if obj.is_for_tenants != (section == _TENANT_VIEWS_TOML_SECTION):
            continue
        if section != "PUBLIC" and not obj.has_roles:
            continue
        role = (
            obj.roles.tenant
            if obj.is_for_tenants
            else section.replace("fencepost", obj.role_prefix)
        )
        for privilege, columns in _PRIVILEGE_PATTERN.findall(privileges.get(obj.name, "")):
            if not columns:
                yield Grant(obj, role, privilege, None)
            for column in re.findall(r"\w+", columns):
                if column in obj.columns:  # skip columns that a later revision adds
                    yield Grant(obj, role, privilege, column)


def _read_grants_in_database(
    conn: Connection[Any], objects: Sequence[SchemaObject]
) -> Iterator[Grant]:
    functions = {each.oid: each for each in objects if each.kind == "FUNCTION"}
    relations = {each.oid: each for each in objects if each.is_relation}
    params = {"functions": list(functions), "relations": list(relations)}
    for oid, role, privilege, column in conn.execute(_SQL.read_grants_in_database, params):
        by_oid = functions if privilege == "EXECUTE" else relations
        yield Grant(by_oid[oid], role, privilege, column)


def _grant_target_sql(obj: SchemaObject) -> str:
    return f"{obj.object_type_in_grant} {obj.address}"


def _grant_or_revoke(conn: Connection[Any], template: str, grants: Iterable[Grant]) -> None:
    """Run one GRANT or REVOKE per object and role, sorted so that schema dumps are reproducible."""
    privileges = defaultdict(list)
    for grant in grants:
        column = f" ({sql.Identifier(grant.column).as_string()})" if grant.column else ""
        privileges[_grant_target_sql(grant.on), grant.role].append(grant.privilege + column)
    statements = (
        template.format(", ".join(names), target, role)
        for (target, role), names in sorted(privileges.items())
    )
    conn.execute("; ".join(statements).encode())

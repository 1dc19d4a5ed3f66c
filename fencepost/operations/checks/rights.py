"""Checks of owners, grants, and who else can read or publish."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any, Final

from psycopg import Connection

from fencepost.operations.checks.findings import (
    MAX_NAMES_PER_FINDING,
    DoctorFinding,
    ok,
    problem,
    warning,
)
from fencepost.store.installation import grants, own_roles, without_roles
from fencepost.store.installation.checks import list_non_fencepost_tables
from fencepost.store.installation.grants import Grant
from fencepost.store.installation.objects import (
    SchemaObject,
    describe_row_security,
    list_installed_objects,
)
from fencepost.store.repairs import BOTH_SCHEMAS_ADVICE
from fencepost.store.roles import Roles
from fencepost.store.schema_version import head_revision, revision_from_pg_catalog
from fencepost.text import requote

_MIGRATE_COMMAND: Final = "fencepost migrate"


def check_owners_and_grants(conn: Connection[Any], schema: str) -> Iterator[DoctorFinding]:
    """Check owners and grants. Reads only the system catalogue, since our tables may be denied."""
    # Skip the check on any other schema revision: grants.toml describes only the newest.
    if revision_from_pg_catalog(conn) != head_revision():
        return
    objects = list_installed_objects(conn, schema, head_revision())
    comparison = grants.diff_against_grants_toml(conn, objects)
    differences = list(_owner_and_grant_findings(conn, schema, objects, comparison))
    yield from differences or [ok("rights", "owners and grants are as declared")]
    if not objects[0].has_roles:
        yield ok("rights", f"there are no roles, so all programs run as {objects[0].due_owner}")
    else:
        yield _shared_roles_finding(conn, objects[0].roles, schema)
    for role in sorted({grant.role for grant in comparison.foreign}):
        granted = [grant for grant in comparison.foreign if grant.role == role]
        is_shared = schema == "public" or bool(list_non_fencepost_tables(conn))
        yield _direct_grant_finding(role, granted, is_shared=is_shared)
    for role in grants.list_readers_missing_select(conn, objects):
        yield warning(
            "rights",
            f"default privileges let {role} read new tables, but not Fencepost's: a pg_dump of the"
            " whole database fails for it",
            f"if it takes backups: GRANT pg_read_all_data TO {requote(role)}",
        )
    yield from _login_privilege_findings(grants.list_logins(conn, schema, objects))


def _shared_roles_finding(conn: Connection[Any], roles: Roles, schema: str) -> DoctorFinding:
    others = own_roles.list_other_users(conn, roles, schema)
    if not others:
        return ok("roles", f"only this installation has the roles {roles.of('*')}")
    separation = own_roles.plan_separation(conn, roles, schema)
    fix = (
        "give one of them roles of its own. For this one, run in its database as an administrator:"
    )
    script = [
        *separation.preparation,
        "-- Of the following, run only those for this installation's logins:",
        *separation.grants,
        "-- Now run `fencepost migrate`, and restart this installation's workers and dashboards.",
        "-- Of the following, run only those for logins that no other installation uses:",
        *separation.revocations,
    ]
    message = (
        f"this installation shares the roles {roles.of('*')} with {_join_first_few_names(others)},"
        " so the logins of each can read and publish in the other"
    )
    return problem("roles", message, fix, tuple(map(requote, script)))


def _login_privilege_findings(logins: Sequence[grants.LoginPrivileges]) -> Iterator[DoctorFinding]:
    readers = ", ".join(login.name for login in logins if login.can_read) or "none"
    producers = ", ".join(login.name for login in logins if login.can_publish) or "none"
    yield ok("rights", f"logins besides superusers that can read events: {readers}")
    yield ok("rights", f"logins besides superusers that can publish: {producers}")


def _owner_and_grant_findings(
    conn: Connection[Any],
    schema: str,
    objects: Sequence[SchemaObject],
    comparison: grants.GrantDiff,
) -> Iterator[DoctorFinding]:
    if absent := grants.list_missing_schema_objects(objects):
        message = f"objects are missing: {_join_first_few_names(absent)}"
        yield problem("schema", message, BOTH_SCHEMAS_ADVICE)
    if fault := describe_row_security(conn, objects):
        yield problem("rights", *fault)
    fix = _MIGRATE_COMMAND
    if misowned := grants.list_misowned_objects(objects):
        owners = _join_first_few_names(each.owner for each in misowned)
        # Only an object's owner can give it away, or grant rights on it.
        fix = f"as {owners} or a superuser: {_MIGRATE_COMMAND}"
        names = _join_first_few_names(each.name for each in misowned)
        yield problem("rights", f"{owners}, not {misowned[0].due_owner}, owns {names}", fix)
    for verb, differing_grants in (
        ("lacks", comparison.missing),
        ("has too many", comparison.excess),
    ):
        for role in sorted({grant.role for grant in differing_grants}):
            grantee = "every login (PUBLIC)" if role == "PUBLIC" else role
            names = _join_first_few_names(
                grant.on.name for grant in differing_grants if grant.role == role
            )
            yield problem("rights", f"{grantee} {verb} rights on {names}", fix)
    if unhidden := without_roles.list_unhidden_tables(conn, schema, objects):
        message = f"tenants' requests are not kept from {_join_first_few_names(unhidden)}"
        yield problem("rights", message, fix)
    roles = objects[0].roles
    if objects[0].has_roles and not grants.can_assume_tenant_role(conn, roles):
        message = f"{roles.dashboard} lacks the role {roles.tenant}, so the portal fails"
        yield problem("rights", message, fix)
    if objects[0].has_roles and (barred := grants.list_roles_without_usage(conn, roles, schema)):
        yield problem("rights", f"the schema is closed to {_join_first_few_names(barred)}", fix)


def _direct_grant_finding(
    role: str, granted: Collection[Grant], *, is_shared: bool
) -> DoctorFinding:
    """Report an administrator's direct grants to a role, with the statements that revoke them."""
    privileges = ", ".join(sorted({grant.privilege for grant in granted}))
    names = _join_first_few_names(grant.on.name for grant in granted)
    by_kind = defaultdict(set)
    for grant in granted:
        by_kind[grant.on.object_type_in_grant].add(grant.on.address)
    statements = "; ".join(
        f"REVOKE ALL ON {_sql_for_revoke_on_clause(kind, addresses, is_shared=is_shared)} FROM"
        f" {role}"
        for kind, addresses in sorted(by_kind.items())
    )
    message = f"{role} has {privileges} on {names}"
    return warning("rights", message, f"unless that is intended: {requote(statements)}")


def _sql_for_revoke_on_clause(kind: str, addresses: Collection[str], *, is_shared: bool) -> str:
    if is_shared or len(addresses) <= MAX_NAMES_PER_FINDING:
        return f"{kind} {', '.join(sorted(addresses))}"
    schemas = {address.rpartition(".")[0] for address in addresses}
    return f"ALL {kind}S IN SCHEMA {', '.join(sorted(schemas))}"


def _join_first_few_names(names: Iterable[str]) -> str:
    sorted_names = sorted(set(names))
    unnamed_count = len(sorted_names) - MAX_NAMES_PER_FINDING
    more = f" and {unnamed_count:,} more" if unnamed_count > 0 else ""
    return ", ".join(sorted_names[:MAX_NAMES_PER_FINDING]) + more

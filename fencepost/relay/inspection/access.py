"""Checks who can use an outbox table. Advice widens nobody's access but the relay's."""

from collections import defaultdict
from collections.abc import Iterator
from typing import Final, Literal

from fencepost.relay.inspection.facts import (
    Finding,
    Grant,
    Policy,
    Table,
    list_names,
)
from fencepost.text import quote_name, quote_text, requote

ANONYMOUS_ROLES: Final = ("public", "anon", "anonymous", "web_anon", "authenticated")
"""PUBLIC, and the usual names of the roles that a database's HTTP API gives to its visitors."""

_LETTERS: Final = {"SELECT": "r", "INSERT": "a", "UPDATE": "w", "DELETE": "d"}
_VERBS: Final = {"INSERT": "insert", "SELECT": "read", "UPDATE": "update", "DELETE": "delete"}
_HARMS: Final = {
    "INSERT": "have any event signed and sent",
    "SELECT": "see events",
    "UPDATE": "change or redirect events",
    "DELETE": "suppress events",
}


def check_rights(table: Table) -> Iterator[Finding]:
    """Find the rights that the relay's login lacks."""
    login = quote_name(table.login)
    relayed_at = table.columns.get("relayed_at")
    if not table.can_write or not all(column.can_read for column in table.columns.values()):
        yield Finding(
            "the login lacks rights",
            f"GRANT USAGE ON SCHEMA {quote_name(table.schema)} TO {login};"
            f" GRANT SELECT, UPDATE, DELETE ON {table.name} TO {login}",
            stops=True,
        )
    elif relayed_at and not relayed_at.can_update:
        sql = f"GRANT UPDATE (relayed_at) ON {table.name} TO {login}"
        yield Finding("the login cannot mark the rows that are kept", sql)


def check_policies(table: Table) -> Iterator[Finding]:
    """Find out whether row-level security lets the login read, mark and delete every row."""
    if not table.has_row_security:
        return
    sql = "; ".join([*_add_policies(table), *_exempt_from_policies(table)])
    message = "row-level security could hide rows from the login, or keep it from removing them"
    if sql and table.is_owner:  # a policy for the owner would undo FORCE for the application
        yield Finding(f"{message}; give the relay a login that does not own the table", stops=True)
    elif sql:
        yield Finding(f"{message}; make sure that only the relay uses this login", sql, stops=True)


def _add_policies(table: Table) -> Iterator[str]:
    taken = {policy.name for policy in table.policies}
    for command in ("SELECT", "UPDATE", "DELETE"):
        policies = [p for p in _policies_of(table, command) if p.is_for_login and p.is_permissive]
        sees_all = any(_always_holds(p.using, table.login) for p in policies)
        writes_all = any(_always_holds(p.check or p.using, table.login) for p in policies)
        if sees_all and (writes_all or command != "UPDATE"):
            continue
        name = f"fencepost_{command.lower()}"
        while name in taken:
            name += "_"
        login = quote_name(table.login)
        yield f"CREATE POLICY {name} ON {table.name} FOR {command} TO {login} USING (true)"


def _exempt_from_policies(table: Table) -> Iterator[str]:
    for policy in table.policies:
        if policy.is_permissive or not policy.is_for_login or policy.command == _LETTERS["INSERT"]:
            continue
        clauses = [
            f"{clause} (current_user = {quote_text(table.login)} OR {requote(condition)})"
            for clause, condition in (("USING", policy.using), ("WITH CHECK", policy.check))
            if condition and not _always_holds(condition, table.login)
        ]
        if clauses:
            yield f"ALTER POLICY {quote_name(policy.name)} ON {table.name} {' '.join(clauses)}"


def _policies_of(table: Table, command: str) -> list[Policy]:
    return [policy for policy in table.policies if policy.command in {"*", _LETTERS[command]}]


def _always_holds(condition: str | None, role: str) -> bool:
    sql = requote(condition or "")
    is_role = f"(CURRENT_USER = {quote_text(role)}::name)"
    return sql in {"true", is_role} or sql.startswith(f"({is_role} OR ")


def check_anonymous_roles(table: Table) -> Iterator[Finding]:
    """Find the anonymous roles that can read or write any row."""
    for privilege, harm in _HARMS.items():
        grants = [
            grant
            for grant in table.grants
            if grant.privilege == privilege
            and grant.role in ANONYMOUS_ROLES
            and _allowed_rows(table, grant) == "all"
        ]
        if not grants:
            continue
        roles = list_names([role_name(grant.role) for grant in grants])
        message = f"{roles} can {_VERBS[privilege]} rows, and so {harm}"
        grantees = {name for grant in grants for name in grant.grantees if name in ANONYMOUS_ROLES}
        if not grantees:
            yield Finding(f"{message}; revoke the membership that gives this right")
            continue
        names = ", ".join(map(role_name, sorted(grantees)))
        rights = "DELETE, TRUNCATE, TRIGGER" if privilege == "DELETE" else privilege
        yield Finding(
            f"{message}; first grant {privilege} to the logins that need it",
            f"REVOKE {rights} ON {table.name} FROM {names}",
        )


def describe_access(table: Table) -> str:
    """Name the other roles that can read or write."""
    verbs_by_roles = defaultdict(list)
    for privilege, verb in _VERBS.items():
        names = []
        for grant in table.grants:
            rows = _allowed_rows(table, grant) if grant.privilege == privilege else "none"
            if rows == "some":
                names.append(f"{role_name(grant.role)} (as policies allow)")
            elif rows == "all":
                names.append(role_name(grant.role))
        verbs_by_roles[list_names(names) or "no role"].append(verb)
    parts = [f"{roles} can {' or '.join(verbs)}" for roles, verbs in verbs_by_roles.items()]
    return f"besides superusers and the relay's login, {'; '.join(parts)}"


def _allowed_rows(table: Table, grant: Grant) -> Literal["all", "some", "none"]:
    if not grant.has_row_security:
        return "all"
    permissive: set[str] = set()
    restrictive: set[str] = set()
    for policy in _policies_of(table, grant.privilege):
        condition = (policy.check or policy.using) if grant.privilege == "INSERT" else policy.using
        if condition and policy.name in grant.policies:
            conditions = permissive if policy.is_permissive else restrictive
            conditions.add("true" if _always_holds(condition, grant.role) else condition)
    if permissive <= {"false"} or "false" in restrictive:
        return "none"
    return "all" if "true" in permissive and restrictive <= {"true"} else "some"


def role_name(role: str) -> str:
    """Return a role as SQL names it."""
    return "PUBLIC" if role == "public" else quote_name(role)

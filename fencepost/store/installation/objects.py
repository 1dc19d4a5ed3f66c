"""Identifies Fencepost's database objects, even after a restore has changed their owner.

The application may use the same schema and the prefix ``webhook_``, so our objects' names are read
from the baseline, or for an older schema from its revisions.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Literal

from psycopg import Connection

from fencepost.store.connections import views_of
from fencepost.store.installation import baseline, old_revisions
from fencepost.store.queries import load_named_statements
from fencepost.store.roles import Roles
from fencepost.store.rows import fetch_all, fetch_column
from fencepost.store.schema_version import head_revision

_SQL: Final = load_named_statements("installation/objects.sql")

ALEMBIC_VERSION_TABLE: Final = "fencepost_schema_version"


@dataclass(frozen=True, slots=True)
class SchemaObject:
    """A table, view, sequence, function or statistics object.

    Attributes:
        address: its name for SQL, with the schema and any argument types.
        single_login: the login that owns everything, if the installation has no roles.
        is_for_tenants: it is in the schema of the tenants' views.
        is_identity: it is an identity column's sequence, altered and dropped with its table.
    """

    oid: int
    kind: Literal["TABLE", "VIEW", "MATERIALIZED VIEW", "SEQUENCE", "FUNCTION", "STATISTICS"]
    name: str
    address: str
    owner: str
    single_login: str | None
    role_prefix: str
    is_for_tenants: bool
    is_identity: bool
    columns: Sequence[str] = field(compare=False)

    @property
    def has_roles(self) -> bool:
        """Whether its installation has Fencepost's roles."""
        return self.single_login is None

    @property
    def roles(self) -> Roles:
        """Its installation's roles, if ``has_roles``."""
        return Roles(self.role_prefix)

    @property
    def due_owner(self) -> str:
        """Who should own it."""
        return self.single_login or self.roles.owner

    @property
    def is_relation(self) -> bool:
        """Whether a query can read from it."""
        return self.kind not in {"FUNCTION", "STATISTICS"}

    @property
    def object_type_in_grant(self) -> str:
        """The keyword for this kind of object in GRANT and REVOKE."""
        return "TABLE" if self.kind.endswith("VIEW") else self.kind


def list_installed_objects(
    conn: Connection[Any], schema: str, revision: str, *, due_roles: Roles | None = None
) -> list[SchemaObject]:
    """Return the objects of an installation that is at ``revision``, and may get other roles."""
    params = {
        "due_prefix": due_roles and due_roles.prefix,
        "schema": schema,
        "views": views_of(schema),
        "relations": list(_object_names_at_revision(revision, of_functions=False)),
        "functions": list(_object_names_at_revision(revision, of_functions=True)),
    }
    return fetch_all(conn, SchemaObject, _SQL.list_installed_objects, params)


def list_table_names(revision: str = "9999") -> list[str]:
    """Return the names of our tables and views. The application's may have the same prefix."""
    return sorted(_object_names_at_revision(revision, of_functions=False))


def describe_row_security(
    conn: Connection[Any], objects: Sequence[SchemaObject]
) -> tuple[str, str] | None:
    """Return the fault and its fix, if row-level security hides every row of a table from us."""
    params = {"oids": [each.oid for each in objects], "has_roles": objects[0].has_roles}
    if not (tables := fetch_column(conn, _SQL.list_tables_closed_by_row_security, params)):
        return None
    statements = " ".join(f"ALTER TABLE {each} DISABLE ROW LEVEL SECURITY;" for each in tables)
    return (
        f"row-level security hides all rows of {len(tables)} of Fencepost's tables from it",
        f"exempt them from any trigger that turns it on for new tables, and run: {statements}",
    )


def list_name_clashes(
    conn: Connection[Any], schema: str, current: str | None, target: str
) -> list[str]:
    """Return the application's tables and views whose names a pending revision needs."""
    new_names = set(list_table_names(target))
    if current:
        new_names -= set(list_table_names(current))
    return fetch_column(
        conn, _SQL.list_name_clashes, {"schema": schema, "relations": list(new_names)}
    )


def _object_names_at_revision(revision: str, *, of_functions: bool) -> set[str]:
    if revision >= head_revision():
        return baseline.list_names(of_functions=of_functions)
    names = old_revisions.list_names(revision, of_functions=of_functions)
    return names if of_functions else names | {ALEMBIC_VERSION_TABLE}  # which Alembic created

"""The invariants that span the nodes of a fleet."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import Any, Final

from psycopg import Connection, sql

from fencepost.store.fleet import write_replication_mark
from fencepost.store.fleet.membership import REPLICATED_TABLES, list_column_names
from fencepost.store.fleet.nodes import NodeConnections, TenantResidency, read_resident_tenants
from fencepost.store.history.verify import RuleViolation
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_column

_SQL: Final = load_named_statements("fleet/verify.sql")

FLEET_INVARIANTS: Final = MappingProxyType(
    {
        "nodes": "every node answers",
        "residents": "each tenant lives on exactly one node, the one that is listed",
        "strays": "no node has events of a tenant that lives elsewhere, except during its move",
        "copies": "every node's copies equal the owner's rows",
    }
)

REPLICATION_TIMEOUT_SECONDS: Final = 10.0

_COLUMNS_ALLOWED_TO_DIFFER: Final[Mapping[str, set[str]]] = {
    "webhook_nodes": {"mark", "marked_at"},
    "webhook_tenants": {"erased_at"},
    "webhook_subscriptions": {"created_at", "updated_at", "tenant_since", "types_since"},
    "webhook_sessions": {"last_seen_at"},
    "webhook_api_tokens": {"last_used_at"},
    "webhook_tenant_tokens": {"last_used_at"},
}


def verify_fleet(nodes: NodeConnections) -> list[RuleViolation]:
    """Check the nodes that were reached against the owner, which must be among them.

    Nodes share no snapshot, so a fault counts only if it is found again after replication has
    caught up.
    """
    faults = _find_fleet_violations(nodes)
    if not faults:
        return []
    repeated_faults = set(map(repr, _find_fleet_violations(nodes)))
    return [fault for fault in faults if repr(fault) in repeated_faults]


def _find_fleet_violations(nodes: NodeConnections) -> list[RuleViolation]:
    owner = nodes.conns[nodes.fleet.owner.name]
    hashers = {table: _make_row_hasher(owner, table) for table in REPLICATED_TABLES}
    owner_hashes = {table: hash_rows(owner) for table, hash_rows in hashers.items()}
    behind = nodes.wait_for_replication(
        write_replication_mark(owner) or 0, seconds=REPLICATION_TIMEOUT_SECONDS
    )
    faults = list(_find_tenant_home_violations(nodes, behind))
    for name, conn in nodes.conns.items():
        if name in behind:
            faults.append(RuleViolation("copies", {"node": name, "copy": "gets no changes"}))
        elif conn is not owner:
            for table, hash_rows in hashers.items():
                faults += [
                    RuleViolation(
                        "copies", {"node": name, "table": table, "row": key, "copy": difference}
                    )
                    for key, difference in _find_differing_rows(
                        owner_hashes[table], hash_rows, conn, owner
                    )
                ]
    return faults


_RowHasher = Callable[[Connection[Any]], dict[str, bytes]]


def _make_row_hasher(owner: Connection[Any], table: str) -> _RowHasher:
    """Return a function that hashes a table's rows, using only the columns that the owner has.

    A node that was upgraded before the owner may have more columns.
    """
    names = list_column_names(owner, table)
    shared = [name for name in names if name not in _COLUMNS_ALLOWED_TO_DIFFER.get(table, ())]
    key = next((name for name in ("id", "name") if name in names), None)
    key_sql = sql.Identifier(key) if key else sql.SQL("encode(substr(token_hash, 1, 8), 'hex')")
    query = sql.SQL(_SQL.hash_rows).format(
        key=key_sql,
        columns=sql.SQL(", ").join(map(sql.Identifier, shared)),
        table=sql.Identifier(table),
    )
    return lambda conn: dict(conn.execute(query).fetchall())


def _find_differing_rows(
    before: Mapping[str, bytes],
    hash_rows: _RowHasher,
    conn: Connection[Any],
    owner: Connection[Any],
) -> Iterator[tuple[str, str]]:
    """Yield the rows that differ between a node and the owner.

    Skip rows that were edited meanwhile, or whose change the node has yet to report to the owner.
    """
    copies = hash_rows(conn)
    if copies == before:
        return
    pending_report_ids = fetch_column(conn, _SQL.list_subscriptions_with_pending_reports)
    after = hash_rows(owner)
    for key in sorted((before.keys() | copies.keys()) - set(pending_report_ids)):
        if before.get(key) == after.get(key) != copies.get(key):
            if key not in copies:
                yield key, "missing"
            elif key in before:
                yield key, "differs"
            else:
                yield key, "extra"


def _find_tenant_home_violations(
    nodes: NodeConnections, behind: list[str]
) -> Iterator[RuleViolation]:
    owner = nodes.fleet.owner.name
    tenants_with_events = {
        name: fetch_column(conn, _SQL.list_tenants_with_events)
        for name, conn in nodes.conns.items()
    }
    home_by_tenant = dict(nodes.conns[owner].execute(_SQL.list_tenant_home_nodes).fetchall())
    residents = {name: read_resident_tenants(conn) for name, conn in nodes.conns.items()}
    moving = {
        one.tenant
        for node_residents in residents.values()
        for one in node_residents
        if one.is_moving
    }
    for name, node_residents in residents.items():
        misplaced = _tenants_with_disputed_home(
            name, node_residents, home_by_tenant, is_behind=name in behind
        )
        strays = {
            each for each in tenants_with_events[name] if home_by_tenant.get(each, owner) != name
        }
        for rule, tenants in (("residents", misplaced), ("strays", strays)):
            for tenant in sorted(tenants - moving):
                yield RuleViolation(
                    rule,
                    {
                        "node": name,
                        "tenant": tenant,
                        "listed_on": home_by_tenant.get(tenant, owner),
                    },
                )


def _tenants_with_disputed_home(
    node: str,
    residents: Sequence[TenantResidency],
    home_by_tenant: Mapping[str, str],
    *,
    is_behind: bool,
) -> set[str]:
    """Return the tenants for which a node and the owner disagree about where they live."""
    here = {one.tenant for one in residents if one.state == "here"}
    listed = {tenant for tenant, place in home_by_tenant.items() if place == node}
    if is_behind:  # a lagging node may not know its new tenants yet
        return here - listed
    return here ^ listed

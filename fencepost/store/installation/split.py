"""Reads the nodes of a fleet that 0.8.0 has left, and takes one of them out of it."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Final, NamedTuple
from uuid import UUID

from psycopg import Connection, sql
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from fencepost.models import RELAYED_EVENT_HOST_PREFIX
from fencepost.store.connections import connect_without_role, translate_database_errors
from fencepost.store.installation.migration_lock import MIGRATION_LOCK_KEY
from fencepost.store.queries import load_named_statements
from fencepost.store.relay.outbox import SourceOutboxTable
from fencepost.store.rows import fetch_all, fetch_column, fetch_value

_SQL: Final = load_named_statements("installation/split.sql")
_ADDRESS_OPTIONS: Final = ("host", "hostaddr", "port", "dbname", "target_session_attrs")
_CONNECT_SECONDS: Final = 10
_ROWS_OF_SOURCE: Final = {
    "webhook_sources": "id = {id}",
    "webhook_source_refusals": "source_id = {id}",
    "webhook_source_erasures": "source IN ({name}, {id}::text)",
}


class Node(NamedTuple):
    """One database of a fleet. ``is_here`` is true for the one that the list was read from."""

    name: str
    id: UUID
    address: str
    is_owner: bool
    is_here: bool


class StoredSource(NamedTuple):
    """A source, which only a fleet's owner stored."""

    id: UUID
    name: str
    url_sealed: bytes
    schema: str
    keep_seconds: int


def list_nodes(conn: Connection[Any]) -> list[Node]:
    """Return the nodes, the owner first."""
    return fetch_all(conn, Node, _SQL.list_nodes)


@contextmanager
def read_node(node: Node, own_url: str, schema: str) -> Iterator[Connection[Any]]:
    """Yield a read-only transaction on another node, with the login of ``own_url``."""
    options = conninfo_to_dict(own_url).items()
    login = {name: value for name, value in options if name not in _ADDRESS_OPTIONS}
    url = make_conninfo("", **(login | conninfo_to_dict(node.address)))
    with translate_database_errors():
        conn = connect_without_role(url, timeout=_CONNECT_SECONDS)
    conn.prepare_threshold = None
    conn.read_only = True
    with conn, conn.transaction():
        conn.execute(_SQL.configure_transaction, {"schema": schema})
        yield conn


def try_migration_lock(conn: Connection[Any]) -> bool:
    """Keep migrations and splits off a node while it is read. Return False if one runs there."""
    return bool(fetch_value(conn, _SQL.try_migration_lock, {"key": MIGRATION_LOCK_KEY}))


def has_running_programs(conn: Connection[Any]) -> bool:
    """Return whether a worker or a dashboard is connected to this node."""
    return bool(fetch_value(conn, _SQL.has_running_programs))


def find_moving_tenant(conn: Connection[Any]) -> str | None:
    """Return a tenant whose move to or from this node is unfinished."""
    return fetch_value(conn, _SQL.find_moving_tenant)


def find_subscription_with_stray_deliveries(conn: Connection[Any]) -> str | None:
    """Return a subscription of another node's tenant that has unsent deliveries on this node."""
    return fetch_value(conn, _SQL.find_subscription_with_stray_deliveries)


def is_lagging(conn: Connection[Any], owner: Connection[Any]) -> bool:
    """Return whether a node's copies differ from the owner's rows, or it has yet to act on one."""
    return _hash_copies(conn) != _hash_copies(owner) or bool(
        fetch_value(conn, _SQL.has_missed_events)
    )


def _hash_copies(conn: Connection[Any]) -> str | None:
    with conn.transaction():
        conn.execute(_SQL.pin_text_formats)
        return fetch_value(conn, _SQL.hash_copies)


def read_homes(conn: Connection[Any]) -> dict[str, str | None]:
    """Return the name of each listed tenant's node, or None for a removed tenant."""
    return dict(conn.execute(_SQL.list_homes).fetchall())


def list_tenants_with_events(conn: Connection[Any]) -> list[str]:
    """Return the tenants that have events here. Publishing does not list a tenant."""
    return fetch_column(conn, _SQL.list_tenants_with_events)


def list_sources(conn: Connection[Any]) -> list[StoredSource]:
    """Return the sources that this database relays."""
    return fetch_all(conn, StoredSource, _SQL.list_sources)


def has_relayed_events(conn: Connection[Any], source: StoredSource) -> bool:
    """Return whether this node has events from a source. This reads all events."""
    host = RELAYED_EVENT_HOST_PREFIX + source.name
    return bool(fetch_value(conn, _SQL.has_relayed_events, {"host": host}))


def list_tenants_of_refused_rows(owner: Connection[Any], source: StoredSource) -> list[str]:
    """Return the tenants of a source's rows that were refused, and may yet be retried."""
    return fetch_column(owner, _SQL.list_tenants_of_refused_rows, {"id": source.id})


def list_tenants_of_waiting_rows(outbox: SourceOutboxTable) -> list[str | None]:
    """Return the tenants of a source's waiting rows, oldest first. None stands for no tenant."""
    return [tenant for (tenant,) in outbox.run_statement(_SQL.list_tenants_of_waiting_rows)]


def copy_source(conn: Connection[Any], owner: Connection[Any], source: StoredSource) -> None:
    """Give this node one of the owner's sources, with its refused rows and pending erasures."""
    for table, condition in _ROWS_OF_SOURCE.items():
        read = sql.SQL(f"COPY (SELECT * FROM {table} WHERE {condition}) TO STDOUT (FORMAT binary)")
        with (
            owner.cursor().copy(read.format(id=source.id, name=source.name)) as reader,
            conn.cursor().copy(f"COPY {table} FROM STDIN (FORMAT binary)") as writer,
        ):
            for rows in reader:
                writer.write(rows)


def delete_source(owner: Connection[Any], source: StoredSource) -> None:
    """Delete a source that another node has taken."""
    owner.execute(_SQL.delete_source, {"id": source.id})


def drop_slots(owner: Connection[Any], nodes: Sequence[Node]) -> None:
    """Drop the nodes' replication slots. A rollback does not bring them back."""
    slots = [f"fencepost_{node.name.replace('-', '_')}_{node.id.hex[:8]}" for node in nodes]
    owner.execute(_SQL.drop_slots, {"slots": slots})


def leave_fleet(
    conn: Connection[Any], owner: Node, foreign_homes: Mapping[str, str], *, actor: str
) -> None:
    """End replication, remove the other nodes' tenants, and forget the nodes."""
    publication = {"publication": f"fencepost_{owner.id.hex[:8]}"}
    for statement in fetch_column(conn, _SQL.list_statements_that_end_replication, publication):
        conn.execute(statement)
    foreign = {"ids": list(foreign_homes), "homes": list(foreign_homes.values()), "actor": actor}
    conn.execute(_SQL.note_foreign_tenants, foreign)
    conn.execute(_SQL.remove_foreign_tenants)
    conn.execute(_SQL.forget_nodes)

"""Joining and leaving a fleet. PostgreSQL's logical replication keeps the copies up to date."""

import re
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, LiteralString

import psycopg
from psycopg import Connection, sql
from psycopg.pq import TransactionStatus

from fencepost.errors import (
    ConflictError,
    DatabaseUnavailableError,
    FencepostError,
    InvalidInputError,
    SettingsError,
)
from fencepost.store import connections, schema
from fencepost.store.fleet import (
    Fleet,
    Node,
    database_address_of,
    missed,
    read_fleet,
    wait_for_replication,
    write_replication_mark,
)
from fencepost.store.fleet.moves import TenantMover
from fencepost.store.history.audit import write_audit_entry
from fencepost.store.installation import ddl
from fencepost.store.installation.checks import has_no_wal_retention_limit
from fencepost.store.pooling import is_transaction_pooled
from fencepost.store.publishing import compression
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_column, fetch_value
from fencepost.store.sending import holds, unsent
from fencepost.text import quote_name

_SQL: Final = load_named_statements("fleet/membership.sql")
_NODE_NAME_PATTERN: Final = re.compile(r"[a-z][a-z0-9-]{0,29}")
# The advisory lock for joining and leaving; "fleet" in ASCII.
_MEMBERSHIP_LOCK_KEY: Final = 0x666C656574
_REPLICATION_TIMEOUT_SECONDS: Final = 30
_NO_REPLICATION_URL_COMMENT: Final = "Made by fencepost node join, without --replication-url"
DEFAULT_OWNER_NODE_NAME: Final = "main"

REPLICATED_TABLES: Final[Mapping[str, tuple[str, ...]]] = {
    # Copy webhook_nodes first: the trigger that assigns a tenant to a node reads it.
    "webhook_nodes": (),
    "webhook_tenants": (),
    "webhook_subscriptions": ("state", "stop_cause", "paused_reason", "paused_at", "updated_at"),
    "webhook_signing_secrets": (),
    "webhook_wrapped_keys": (),
    "webhook_event_types": (),
    "webhook_users": (),
    "webhook_sessions": ("last_seen_at",),
    "webhook_login_links": (),
    "webhook_api_tokens": ("last_used_at",),
    "webhook_tenant_tokens": ("last_used_at",),
    "webhook_tenant_sessions": (),
}
"""The replicated tables, each with the columns that other nodes may change and then report."""

EDIT_TRACKED_TABLES: Final = tuple(
    table
    for table in REPLICATED_TABLES
    if table not in {"webhook_nodes", "webhook_wrapped_keys", "webhook_login_links"}
)
"""The tables whose edits the owner records, so that lagging nodes can embargo the affected work.

Login links are used only on the owner. Code that changes nodes or keys waits for replication.
"""

_TABLES_COPIED_BY_UPSERT: Final = frozenset({"webhook_tenants", "webhook_subscriptions"})
"""Tables that are copied by upsert, not by delete and insert.

Their rows are never deleted, and a node's own tables depend on how those rows change.
"""


@dataclass(frozen=True, slots=True)
class JoiningNode:
    """A node to add. The URLs must have an administrator's login, and not go through a pooler."""

    name: str
    url: str
    owner_url: str
    replication_url: str | None = None
    """The URL by which the node replicates. Defaults to its previous one, or ``owner_url``."""
    owner_name: str | None = None
    address: str | None = None
    owner_address: str | None = None
    """The addresses at which programs reach the node and the owner, if not those in the URLs."""


def join_fleet(new: JoiningNode, *, in_schema: str, actor: str) -> bool:
    """Add a node, or recreate an existing node's copies and replication slot. Safe to rerun.

    Return whether the owner would retain unlimited WAL for a node that is unreachable.
    """
    for field, name in (
        ("name", new.name),
        ("owner_name", new.owner_name or DEFAULT_OWNER_NODE_NAME),
    ):
        if not _NODE_NAME_PATTERN.fullmatch(name):
            raise InvalidInputError(
                field, "a node's name is a lowercase letter and up to 29 more, digits or dashes"
            )
    with (
        _connect_as_admin(new.owner_url, in_schema, is_owner=True) as owner,
        _connect_as_admin(new.url, in_schema, is_owner=False) as node,
    ):
        _take_membership_lock(owner)
        if not _try_membership_lock(node):
            raise ConflictError("both addresses lead to the same database")
        _check_can_join(new, owner, node)
        was_member = any(each.name == new.name for each in read_fleet(owner))
        ddl.run_transaction_with_retries(owner, partial(_register_node_on_owner, new, owner))
        fleet = read_fleet(owner)
        try:
            _start_replication(new, owner, node, fleet, in_schema)
        except FencepostError, psycopg.Error, KeyboardInterrupt:
            if not was_member:
                _undo_join(new, owner, node, in_schema)
            raise
        write_audit_entry(owner, actor=actor, action="node.join", target=new.name, affected=1)
        mark = write_replication_mark(owner) or 0
        if not wait_for_replication(node, mark, seconds=_REPLICATION_TIMEOUT_SECONDS):
            raise DatabaseUnavailableError(
                f"node {new.name} has joined, but changes do not reach it. Its server's log says"
                " why, such as too few max_logical_replication_workers or max_worker_processes."
            )
        return has_no_wal_retention_limit(owner)


def _undo_join(
    new: JoiningNode, owner: Connection[Any], node: Connection[Any], in_schema: str
) -> None:
    """Remove a node whose join did not complete, since its unused slot would retain WAL."""
    with _same_or_fresh_connection(node, new.url, in_schema, is_owner=False) as conn:
        if read_fleet(conn):
            return
    with _same_or_fresh_connection(owner, new.owner_url, in_schema, is_owner=True) as conn:
        _take_membership_lock(conn)
        _unregister_node(conn, read_fleet(conn).get_node(new.name))
        ddl.run_transaction_with_retries(conn, partial(_dissolve_single_node_fleet, conn))


@contextmanager
def _same_or_fresh_connection(
    conn: Connection[Any], url: str, in_schema: str, *, is_owner: bool
) -> Iterator[Connection[Any]]:
    """Yield the connection, or a new one if it was lost or interrupted by a signal."""
    if conn.info.transaction_status == TransactionStatus.IDLE:
        yield conn
        return
    # Terminate the old connection's backend, which may still run a statement and hold locks.
    if not conn.closed:
        with connections.connect_without_role(url, timeout=10) as other:
            other.execute("SELECT pg_terminate_backend(%s, 5000)", (conn.info.backend_pid,))
        conn.close()
    with _connect_as_admin(url, in_schema, is_owner=is_owner) as fresh:
        yield fresh


def leave_fleet(
    name: str, *, owner_url: str, url: str | None, in_schema: str, actor: str, is_lost: bool = False
) -> list[str]:
    """Remove a node that has no tenants and nothing left to send. It then refuses all events.

    With ``is_lost`` the node is not contacted. Its tenants are reassigned to the owner, without
    their history, and returned.
    """
    with _connect_as_admin(owner_url, in_schema, is_owner=True) as owner:
        _take_membership_lock(owner)
        fleet = read_fleet(owner)
        leaving = fleet.get_node(name)
        _require_connected_to_owner(fleet)
        # If only the owner is left, the last node's leave was interrupted. Finish dissolving the
        # fleet.
        if leaving.is_owner and len(fleet) == 1:
            ddl.run_transaction_with_retries(owner, partial(_dissolve_single_node_fleet, owner))
            return []
        if leaving.is_owner:
            raise ConflictError("the owner cannot leave; the fleet ends when the last other does")
        if is_lost:
            with closing(TenantMover(owner_url, in_schema=in_schema, actor=actor)) as mover:
                mover.cancel_moves_of_lost_node(name)
        with owner.transaction():
            owner.execute(_SQL.lock_node, {"name": name})
            if not is_lost and (
                moving_tenant := fetch_value(owner, _SQL.find_moving_tenant, {"name": name})
            ):
                raise ConflictError(
                    f"tenant {moving_tenant!r} is being moved; finish that with: fencepost tenant"
                    " move"
                )
            tenants = fetch_column(owner, _SQL.list_tenants_of_node, {"name": name})
            if tenants and not is_lost:
                raise ConflictError(
                    f"node {name} still has tenants ({len(tenants):,}, such as {tenants[0]!r});"
                    " move them first with: fencepost tenant move"
                )
            if not is_lost:
                node_url = url or leaving.url(owner_url)
                with _connect_as_admin(node_url, in_schema, is_owner=False) as node:
                    ddl.run_transaction_with_retries(
                        node, partial(_detach_leaving_node, node, fleet, leaving)
                    )
            _unregister_node(owner, leaving)
            params = {"lost": is_lost}
            write_audit_entry(owner, actor=actor, action="node.leave", target=name, params=params)
        ddl.run_transaction_with_retries(owner, partial(_dissolve_single_node_fleet, owner))
    return tenants


def revert_to_single_database(owner: Connection[Any]) -> None:
    """Make the owner, or a copy of it, a single database. No other node is contacted."""
    _drop_fleet_triggers(owner)
    owner.execute(_SQL.delete_fleet_state)


def replication_slot_name(node: Node) -> str:
    """Return the name of a node's replication slot, which its PostgreSQL subscription shares."""
    return f"fencepost_{node.name.replace('-', '_')}_{node.id.hex[:8]}"


def list_column_names(conn: Connection[Any], table: str) -> list[str]:
    """Return the names of a table's columns, in order."""
    return fetch_column(conn, _SQL.list_column_names, {"table": table})


def _publication_name(fleet: Fleet) -> str:
    return f"fencepost_{fleet.owner.id.hex[:8]}"


@contextmanager
def _connect_as_admin(url: str, in_schema: str, *, is_owner: bool) -> Iterator[Connection[Any]]:
    with (
        connections.translate_database_errors(),
        connections.connect_without_role(url, timeout=10) as conn,
    ):
        if is_transaction_pooled(conn):
            raise SettingsError(
                f"{database_address_of(url)} is a pooler; this needs the server's address"
            )
        connections.configure_migration_session(conn)
        _format_and_execute_sql(
            conn, "SET search_path = {}, pg_temp; SET lock_timeout = 0", _sql_identifier(in_schema)
        )
        with _explain_missing_rights(conn, url, is_owner=is_owner):
            # Read the revision only so that a login without rights raises InsufficientPrivilege.
            # check_schema_compatible would turn that into a SchemaError.
            schema.current_revision(conn)
            try:
                schema.check_schema_compatible(conn)
            except FencepostError as error:
                raise type(error)(f"{database_address_of(url)}: {error}") from None
            if connections.read_single_login(conn, in_schema):
                raise ConflictError(f"{database_address_of(url)} has no roles, which a fleet needs")
            yield conn


@contextmanager
def _explain_missing_rights(conn: Connection[Any], url: str, *, is_owner: bool) -> Iterator[None]:
    """Turn a permission error into a SettingsError that lists all the rights the login lacks."""
    try:
        yield
    except psycopg.errors.InsufficientPrivilege as error:
        grants = fetch_column(conn, _SQL.list_missing_rights, {"is_owner": is_owner})
        if not grants:
            raise
        raise SettingsError(
            f"the login {conn.info.user!r} lacks rights at {database_address_of(url)}"
            f" ({_error_first_line(error)});"
            f" use a superuser, or run there as an administrator: {'; '.join(grants)}"
        ) from error


def _error_first_line(error: psycopg.Error) -> str:
    return str(error.diag.message_primary or error).splitlines()[0]


def _try_membership_lock(conn: Connection[Any]) -> bool:
    return bool(
        fetch_value(conn, "SELECT pg_try_advisory_lock(%(key)s)", {"key": _MEMBERSHIP_LOCK_KEY})
    )


def keep_members(owner: Connection[Any]) -> None:
    """Block joins and departures until this transaction ends, or raise ConflictError."""
    query = "SELECT pg_try_advisory_xact_lock(%(key)s)"
    if not fetch_value(owner, query, {"key": _MEMBERSHIP_LOCK_KEY}):
        raise ConflictError("a node is joining or leaving; try again when it has finished")


def _take_membership_lock(owner: Connection[Any]) -> None:
    if not _try_membership_lock(owner):
        raise ConflictError("another node is joining or leaving; try again when it has finished")


def _require_connected_to_owner(fleet: Fleet) -> None:
    if fleet and not fleet.connected_node.is_owner:
        raise ConflictError(
            f"FENCEPOST_DATABASE_URL is node {fleet.connected_node.name}; set it to the owner,"
            f" node {fleet.owner.name} ({fleet.owner.address})"
        )


def _check_login_privileges(owner_url: str, owner: Connection[Any], node: Connection[Any]) -> None:
    """Try out the rights that a join needs, so that it cannot fail for lack of one halfway."""
    with node.transaction(force_rollback=True):
        node.execute(_SQL.set_replica_role)
        node.execute("CREATE TEMPORARY TABLE trial ()")
    try:
        _open_replication_connection(owner_url).close()
    except psycopg.OperationalError as error:  # a refused connection has no SQLSTATE
        raise SettingsError(
            f"the owner refuses replication to the login {owner.info.user!r}"
            f" ({_error_first_line(error).rpartition('FATAL:')[2].strip()}); it needs a free"
            f" max_wal_senders, and: ALTER ROLE {quote_name(owner.info.user)} REPLICATION"
        ) from error


def _check_can_join(new: JoiningNode, owner: Connection[Any], node: Connection[Any]) -> None:
    """Raise unless the two databases can be joined. Nothing is changed."""
    fleet = read_fleet(owner)
    _require_connected_to_owner(fleet)
    if fetch_value(owner, "SHOW wal_level") != "logical":
        raise SettingsError(
            "the owner needs logical replication; run there: ALTER SYSTEM SET wal_level = logical,"
            " or set that at your provider, and restart it"
        )
    _check_login_privileges(new.owner_url, owner, node)
    if fleet and new.owner_name not in {None, fleet.owner.name}:
        raise ConflictError(f"the owner is called {fleet.owner.name}, and cannot be renamed")
    first_owner_name = new.owner_name or DEFAULT_OWNER_NODE_NAME
    owner_name = fleet.owner.name if fleet else first_owner_name
    if new.name == owner_name:
        raise ConflictError(f"{new.name} is the owner's name; choose another")
    listed_id = next((each.id for each in fleet if each.name == new.name), None)
    node_fleet = read_fleet(node)
    if node_fleet and node_fleet.connected_node.id != listed_id:
        raise ConflictError(
            f"that database is node {node_fleet.connected_node.name} of a fleet, or was given up as"
            " lost; a new node must be empty"
        )
    if listed_id and not node_fleet:
        raise ConflictError(
            f"another database is node {new.name}; to replace it, first run:"
            f" fencepost node remove {new.name}"
        )
    was_in_this_fleet = fetch_value(node, _SQL.read_fleet_id) in fetch_column(
        owner, _SQL.read_fleet_id
    )
    if not was_in_this_fleet and (own_data := fetch_column(node, _SQL.list_kinds_of_existing_data)):
        raise ConflictError(
            f"that database has {', '.join(own_data)} of its own; a new node must be empty"
        )


def _register_node_on_owner(new: JoiningNode, owner: Connection[Any]) -> None:
    """Register the node on the owner. For the first node, also turn the owner into a fleet."""
    if fleet := read_fleet(owner):
        statement: LiteralString = "ALTER PUBLICATION {} SET TABLE {}"
        name = fleet.owner.name
        if new.owner_address:
            _insert_node_row(owner, name, new.owner_address, is_owner=True)
    else:
        statement = "CREATE PUBLICATION {} FOR TABLE {}"
        name = new.owner_name or DEFAULT_OWNER_NODE_NAME
        owner_id = _insert_node_row(owner, name, new.owner_address or new.owner_url, is_owner=True)
        fleet_id = fetch_value(owner, _SQL.read_fleet_id) or owner_id
        owner.execute(_SQL.set_this_node_name, {"name": name, "fleet": fleet_id})
        _drop_fleet_triggers(owner)
    owner.execute(_SQL.create_common_triggers)
    for table in EDIT_TRACKED_TABLES:
        _format_and_execute_sql(
            owner, _SQL.create_edit_recording_trigger, table=_sql_identifier(table)
        )
    owner.execute(_SQL.add_resident_tenants, {"name": name, "owner": name})
    _insert_node_row(owner, new.name, new.address or new.url, is_owner=False)
    _format_and_execute_sql(
        owner,
        statement,
        _sql_identifier(_publication_name(read_fleet(owner))),
        _sql_identifier_list(REPLICATED_TABLES),
    )


def _insert_node_row(owner: Connection[Any], name: str, url: str, *, is_owner: bool) -> object:
    params = {"name": name, "address": database_address_of(url), "is_owner": is_owner}
    return fetch_value(owner, _SQL.insert_node_row, params)


def _start_replication(
    new: JoiningNode, owner: Connection[Any], node: Connection[Any], fleet: Fleet, in_schema: str
) -> None:
    """Copy the owner's tables from a new slot's snapshot, then replicate from that slot.

    PostgreSQL's built-in initial copy needs empty tables, so it could not repair an existing node.
    """
    slot = replication_slot_name(fleet.get_node(new.name))
    publication = _publication_name(fleet)
    url = new.replication_url or _current_replication_url(node, fleet) or new.owner_url
    source_url = sql.Literal(url)
    subscribe = partial(
        _format_and_execute_sql,
        node,
        _SQL.create_pg_subscription,
        slot=_sql_identifier(slot),
        source=source_url,
        of=_sql_identifier(publication),
    )
    node.execute(_SQL.disable_statement_logging)
    try:
        # Try CREATE SUBSCRIPTION and roll back, to find any error before the node's old replication
        # slot is dropped.
        with node.transaction(force_rollback=True):
            subscribe(name=_sql_identifier(f"{slot}_trial"))
    except psycopg.errors.ConnectionFailure as error:
        raise SettingsError(
            f"the server of node {new.name} cannot reach the owner; give it a login with"
            f" REPLICATION by --replication-url ({_error_first_line(error)})"
        ) from error
    except psycopg.errors.ProhibitedSqlStatementAttempted as error:
        raise SettingsError(
            "without a superuser, --replication-url must have a password, and the owner's"
            f" pg_hba.conf must ask for it ({_error_first_line(error)})"
        ) from error
    is_member = bool(read_fleet(node))
    if is_member:
        # Commit the triggers now, so that their table locks do not block producers while the
        # owner's tables are copied.
        ddl.run_transaction_with_retries(node, partial(_add_fleet_triggers, node))
    _stop_replication(node, fleet, _SQL.disable_pg_subscription)
    _drop_replication_slot(owner, slot)
    with _create_slot_with_snapshot(new.owner_url, slot) as source, node.transaction():
        _stop_replication(node, fleet)
        if not is_member:
            fleet_id = fetch_value(owner, _SQL.read_fleet_id)
            node.execute(_SQL.set_this_node_name, {"name": new.name, "fleet": fleet_id})
            _drop_fleet_triggers(node)
            _add_fleet_triggers(node)
        node.execute(_SQL.set_replica_role)
        for table in REPLICATED_TABLES:
            _copy_table_from_owner(source, node, in_schema, table)
        node.execute(_SQL.remove_rows_unknown_to_owner)
        if not is_member:
            node.execute(_SQL.clear_late_subscriptions)
        node.execute(_SQL.add_resident_tenants, {"name": new.name, "owner": fleet.owner.name})
        compression.save_choice(node, compress=compression.read_choice(owner))
        holds.exchange_holds(owner, node)
        unsent.copy_finished_rules(owner, node)
        subscribe(name=_sql_identifier(slot))
        if url == new.owner_url:
            _format_and_execute_sql(
                node,
                _SQL.comment_on_pg_subscription,
                name=_sql_identifier(slot),
                comment=sql.Literal(_NO_REPLICATION_URL_COMMENT),
            )


def _current_replication_url(node: Connection[Any], fleet: Fleet) -> str | None:
    """Return the URL by which the node replicates now, or None to use the owner's admin URL."""
    for name, comment in _read_pg_subscriptions(node, fleet).items():
        try:
            return fetch_value(node, _SQL.read_replication_url, {"name": name})
        except psycopg.errors.InsufficientPrivilege:
            if comment != _NO_REPLICATION_URL_COMMENT:
                raise SettingsError(
                    "give --replication-url again: only a superuser can read the earlier one"
                ) from None
    return None


def _open_replication_connection(owner_url: str) -> Connection[Any]:
    return psycopg.connect(
        owner_url, autocommit=True, replication="database", client_encoding="utf8"
    )


@contextmanager
def _create_slot_with_snapshot(owner_url: str, slot: str) -> Iterator[Connection[Any]]:
    """Create a slot, and yield a connection that reads the owner at the slot's snapshot."""
    with _open_replication_connection(owner_url) as source:
        source.execute(_SQL.configure_replication_session)
        source.execute("BEGIN READ ONLY ISOLATION LEVEL REPEATABLE READ")
        _format_and_execute_sql(source, _SQL.create_replication_slot, _sql_identifier(slot))
        yield source


def _add_fleet_triggers(node: Connection[Any]) -> None:
    node.execute(_SQL.create_common_triggers)
    node.execute(_SQL.create_replica_triggers)
    for table, reported_columns in REPLICATED_TABLES.items():
        arguments = sql.SQL(", ").join(map(sql.Literal, reported_columns))
        _format_and_execute_sql(
            node, _SQL.create_copy_guard_trigger, table=_sql_identifier(table), learned=arguments
        )


def _copy_table_from_owner(
    source: Connection[Any], node: Connection[Any], in_schema: str, table: str
) -> None:
    names = list_column_names(node, table)
    columns = _sql_identifier_list(names)
    if table in _TABLES_COPIED_BY_UPSERT:
        target = _sql_identifier(f"copied_{table}")
        _format_and_execute_sql(
            node,
            "CREATE TEMPORARY TABLE {} (LIKE {}) ON COMMIT DROP",
            target,
            _sql_identifier(table),
        )
    else:
        target = _sql_identifier(table)
        _format_and_execute_sql(node, "DELETE FROM {}", target)
    copy_out = sql.SQL("COPY {} ({}) TO STDOUT").format(_sql_identifier(in_schema, table), columns)
    copy_in = sql.SQL("COPY {} ({}) FROM STDIN").format(target, columns)
    with source.cursor().copy(copy_out) as reader, node.cursor().copy(copy_in) as writer:
        for rows in reader:
            writer.write(rows)
    if table in _TABLES_COPIED_BY_UPSERT:
        excluded = sql.SQL(", ").join(_sql_identifier("excluded", name) for name in names)
        parts = {
            "table": _sql_identifier(table),
            "copied": target,
            "columns": columns,
            "excluded": excluded,
        }
        _format_and_execute_sql(node, _SQL.upsert_copied_rows, **parts)


def _detach_leaving_node(node: Connection[Any], fleet: Fleet, leaving: Node) -> None:
    """Make a node refuse events and forget the fleet, unless it has something left to send."""
    node_fleet = read_fleet(node)
    if not node_fleet and fetch_value(node, _SQL.read_this_node_name) == leaving.name:
        return  # the node has already left the fleet
    if not node_fleet or node_fleet.connected_node.id != leaving.id:
        raise ConflictError(
            f"that database is not node {leaving.name} of this fleet; if the node is gone, or"
            " never finished joining, add --lost"
        )
    _drop_fleet_triggers(node)
    name = sql.Literal(fleet.owner.name)
    address = sql.Literal(fleet.owner.address)
    # Add the triggers that refuse new events. Creating them waits for producers' open transactions.
    _format_and_execute_sql(node, _SQL.create_event_refusing_triggers, name=name, address=address)
    while missed.backfill_late_subscription(node):
        pass
    if unfinished := fetch_column(node, _SQL.list_unfinished_work):
        raise ConflictError(f"node {leaving.name} still has {' and '.join(unfinished)}")
    _stop_replication(node, fleet)
    # Erase the tenants' endpoints now, because a tenant's later removal would not reach a node that
    # has left.
    for tenant in fetch_column(node, _SQL.list_subscribed_tenants):
        node.execute(
            load_named_statements("configuration/tenants.sql").erase_endpoints, {"id": tenant}
        )
    node.execute(_SQL.delete_copied_credentials)
    node.execute(_SQL.delete_fleet_state)


def _unregister_node(owner: Connection[Any], node: Node) -> None:
    _drop_replication_slot(owner, replication_slot_name(node))
    with owner.transaction():
        for statement in (
            _SQL.reassign_tenants_to_owner,
            _SQL.remove_from_former_nodes,
            _SQL.remove_node,
        ):
            owner.execute(statement, {"name": node.name})


def _dissolve_single_node_fleet(owner: Connection[Any]) -> None:
    """Make the owner a single database again if no other node is left."""
    if len(fleet := read_fleet(owner)) == 1:
        _format_and_execute_sql(
            owner, "DROP PUBLICATION {}", _sql_identifier(_publication_name(fleet))
        )
        revert_to_single_database(owner)


def _stop_replication(
    node: Connection[Any], fleet: Fleet, statement: LiteralString = _SQL.drop_pg_subscription
) -> None:
    for name in _read_pg_subscriptions(node, fleet):
        _format_and_execute_sql(node, statement, name=_sql_identifier(name))


def _read_pg_subscriptions(node: Connection[Any], fleet: Fleet) -> dict[str, str | None]:
    """Return the name and comment of each PostgreSQL subscription that replicates this fleet."""
    params = {"publication": _publication_name(fleet)}
    return dict(node.execute(_SQL.read_pg_subscriptions, params).fetchall())


def _drop_replication_slot(owner: Connection[Any], slot: str) -> None:
    """Drop a slot, terminating its WAL sender if that is still running."""
    deadline = time.monotonic() + _REPLICATION_TIMEOUT_SECONDS
    while True:
        with suppress(psycopg.errors.InsufficientPrivilege), owner.transaction():
            owner.execute(_SQL.terminate_wal_sender, {"slot": slot})
        # A running node may reconnect before its replication slot is dropped. The loop then tries
        # again.
        with suppress(psycopg.errors.ObjectInUse), owner.transaction():
            owner.execute(_SQL.drop_replication_slot, {"slot": slot})
            return
        if time.monotonic() > deadline:
            raise ConflictError(
                f"a server still uses the slot {slot}; stop it, or run on the owner as an"
                f" administrator: GRANT pg_signal_backend TO {quote_name(owner.info.user)}"
            )
        threading.Event().wait(0.05)


def _drop_fleet_triggers(conn: Connection[Any]) -> None:
    for trigger, table in conn.execute(_SQL.list_fleet_triggers).fetchall():
        _format_and_execute_sql(
            conn, "DROP TRIGGER {} ON {}", _sql_identifier(trigger), _sql_identifier(table)
        )


def _format_and_execute_sql(
    conn: Connection[Any], text: LiteralString, *args: sql.Composable, **parts: sql.Composable
) -> None:
    conn.execute(sql.SQL(text).format(*args, **parts))


_sql_identifier: Final = sql.Identifier


def _sql_identifier_list(names: Mapping[str, object] | list[str]) -> sql.Composed:
    return sql.SQL(", ").join(map(_sql_identifier, names))

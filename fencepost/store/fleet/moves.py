"""Moves a tenant to another node. Every step is a commit on one node, and can be repeated.

Rows are moved in batches called parcels. The source deletes the rows and stores the parcel in one
transaction, the target inserts them with a receipt in another, and then the source drops the
parcel. So an event and its deliveries are never on two nodes.

1. The target gets copies of the idempotency keys. The tenant still works as usual.
2. The source refuses events, waits for producers' open transactions, and stops sending.
3. The target gets the newest keys and the events that a new one could overtake, and accepts events.
4. The backlog follows, each delivery once no worker holds it. Then the target starts sending.
5. The history follows.

A move that fails before step 3 commits is undone. After that it can only be finished. If the
command that ran a move has died, workers undo or finish the move.

Statistics and the audit log stay on the source. The tenant's hourly limit on replays is counted
from that log, so it starts again.
"""

import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from enum import StrEnum
from typing import Any, Final, LiteralString
from uuid import UUID, uuid4

import psycopg
from psycopg import Connection, sql
from psycopg.pq import TransactionStatus

from fencepost.errors import ConflictError, DatabaseUnavailableError, FencepostError, SchemaError
from fencepost.store import connections, schema
from fencepost.store.configuration.tenants import (
    erase_tenant_data_batch,
    get_tenant,
    is_erasure_scan_running,
)
from fencepost.store.fleet import missed, read_fleet, wait_for_replication, write_replication_mark
from fencepost.store.health.tracking import review_incidents_after_move
from fencepost.store.history.audit import write_audit_entry
from fencepost.store.history.verify import CONFIG_EDIT_GRACE_PERIOD
from fencepost.store.queries import encode_uuid_array, load_named_statements
from fencepost.store.rows import fetch_all, fetch_column, fetch_value
from fencepost.store.sending import bulk, holds, leases, unsent
from fencepost.store.statistics import rollups
from fencepost.text import quote_for_shell

_SQL: Final = load_named_statements("fleet/moves.sql")

CUTOVER_WAIT_TIMEOUT: Final = timedelta(seconds=3)
"""The timeout for a move's waits while the tenant cannot publish."""

_NON_CUTOVER_WAIT_TIMEOUT: Final = timedelta(seconds=20)
"""The timeout for a move's waits while the tenant can still publish."""

_EVENTS_PER_BATCH: Final = 1000
_NO_PROGRESS_PAUSE_SECONDS: Final = 0.05
# A worker that has sent no heartbeat for this long counts as dead.
_RECLAIM_LEASES_AFTER_SILENCE: Final = timedelta(minutes=1)
_LOCK_CONFLICT_ERRORS: Final = (psycopg.errors.LockNotAvailable, psycopg.errors.DeadlockDetected)


@dataclass(frozen=True, slots=True)
class _TableMoveRule:
    """How a table moves: its row condition, the column values to replace, and any ON CONFLICT."""

    rows: LiteralString
    values: Mapping[str, LiteralString] = field(default_factory=dict)
    ending: LiteralString = ""


_EVENT_IDS_CONDITION: Final = "event_id = ANY (%(events)s::uuid[])"
_DELIVERY_IDS_CONDITION: Final = "delivery_id = ANY (%(deliveries)s::uuid[])"
# Clear a moved row's transaction id. Statistics, incidents and listeners find new rows by that id,
# and must not take a moved row for a new one.
_NULL_XID_COLUMN_OVERRIDE: Final[Mapping[str, LiteralString]] = {"written_in": "NULL"}
_ON_CONFLICT_DO_NOTHING: Final = "ON CONFLICT DO NOTHING"
_IDEMPOTENCY_KEYS_TABLE: Final = "webhook_tenant_idempotency_keys"
_TRAIL_TABLE: Final = "webhook_delivery_attempts"

EVENT_TABLE_MOVE_RULES: Final[Mapping[str, _TableMoveRule]] = {
    "webhook_events": _TableMoveRule("id = ANY (%(events)s::uuid[])", _NULL_XID_COLUMN_OVERRIDE),
    "webhook_payloads": _TableMoveRule(_EVENT_IDS_CONDITION),
    "webhook_references": _TableMoveRule(_EVENT_IDS_CONDITION),
    # A view without the bucket, because each node numbers its own.
    "webhook_reference_hashes": _TableMoveRule(_EVENT_IDS_CONDITION),
    "webhook_filtered": _TableMoveRule(_EVENT_IDS_CONDITION),
    "webhook_unchecked_events": _TableMoveRule(_EVENT_IDS_CONDITION),
    "webhook_schema_findings": _TableMoveRule(_EVENT_IDS_CONDITION),
    "webhook_bodies": _TableMoveRule(_EVENT_IDS_CONDITION),
    _IDEMPOTENCY_KEYS_TABLE: _TableMoveRule(
        "ctid = ANY (ARRAY(SELECT (SELECT k.ctid FROM webhook_tenant_idempotency_keys k"
        " WHERE (k.key, k.tenant, k.event_id) = (e.idempotency_key, e.tenant, e.id) FOR UPDATE)"
        " FROM webhook_events e WHERE e.id = ANY (%(events)s::uuid[])))",
        ending="ON CONFLICT (key, tenant) DO UPDATE"
        " SET event_id = excluded.event_id, mac = excluded.mac"
        " WHERE (old.event_id, old.mac) IS DISTINCT FROM (excluded.event_id, excluded.mac)",
    ),
    "webhook_erasures": _TableMoveRule(_EVENT_IDS_CONDITION, ending=_ON_CONFLICT_DO_NOTHING),
    "webhook_tenant_outbox": _TableMoveRule(_EVENT_IDS_CONDITION, {"id": "-r.id"}),
    "webhook_deliveries": _TableMoveRule(
        "id = ANY (%(deliveries)s::uuid[])",
        {
            "moved_in": "pg_current_xact_id()",
            "replay_id": "CASE WHEN r.next_attempt_at IS NULL THEN r.replay_id END",
        },
    ),
    # Ignore duplicates: if the tenant lived on the new node before, its older trail rows are there.
    _TRAIL_TABLE: _TableMoveRule(
        _DELIVERY_IDS_CONDITION, _NULL_XID_COLUMN_OVERRIDE, _ON_CONFLICT_DO_NOTHING
    ),
    "webhook_responses": _TableMoveRule(_DELIVERY_IDS_CONDITION),
    "webhook_fenced_writes": _TableMoveRule(
        _DELIVERY_IDS_CONDITION, _NULL_XID_COLUMN_OVERRIDE, _ON_CONFLICT_DO_NOTHING
    ),
    "webhook_keyless_deliveries": _TableMoveRule(
        _DELIVERY_IDS_CONDITION, ending=_ON_CONFLICT_DO_NOTHING
    ),
}
"""The tables whose rows move with an event. They are inserted in this order, deleted in reverse."""

_HEALTH_TABLE_MOVE_RULES: Final[Mapping[str, _TableMoveRule]] = {
    "webhook_dead_letter_mail": _TableMoveRule(
        "tenant = %(tenant)s", ending=_ON_CONFLICT_DO_NOTHING
    ),
    "webhook_notices": _TableMoveRule(
        _SQL.tenant_subscriptions_condition, ending=_ON_CONFLICT_DO_NOTHING
    ),
    "webhook_incidents": _TableMoveRule(
        _SQL.tenant_subscriptions_condition, ending=_ON_CONFLICT_DO_NOTHING
    ),
    "webhook_incident_steps": _TableMoveRule(
        _SQL.tenant_incidents_condition, ending=_ON_CONFLICT_DO_NOTHING
    ),
    "webhook_alerts": _TableMoveRule(
        _SQL.tenant_subscriptions_condition
        + " AND (closed_at IS NULL OR kind = 'subscription.off')",
        ending=_ON_CONFLICT_DO_NOTHING,
    ),
}
_CROSS_TENANT_TABLE_RULES: Final[Mapping[str, _TableMoveRule]] = {
    "webhook_reference_keys": _TableMoveRule("true", ending=_ON_CONFLICT_DO_NOTHING)
}
_MOVE_RULE_BY_TABLE: Final = {
    **EVENT_TABLE_MOVE_RULES,
    **_HEALTH_TABLE_MOVE_RULES,
    **_CROSS_TENANT_TABLE_RULES,
}


class MovePhase(StrEnum):
    """What a move is doing."""

    PREPARING = "copying its idempotency keys"
    SWITCHING = "switching nodes"
    BACKLOG = "moving its backlog"
    WAITING = "waiting for deliveries that are in flight or locked"
    HISTORY = "moving its history"


@dataclass(frozen=True, slots=True)
class UnfinishedMove:
    """An unfinished move. ``source`` or ``target`` is None if that node was given up as lost."""

    tenant: str
    source: str | None
    target: str | None
    started_at: datetime
    is_running: bool

    @property
    def summary(self) -> str:
        """One line for an operator, with the command that finishes an interrupted move."""
        if self.is_running:
            return f"Tenant {self.tenant!r} is moving from node {self.source} to {self.target}."
        tenant = quote_for_shell(self.tenant)
        target = f"--to {self.target or 'NODE'}"
        arguments = f"{target} -- {tenant}" if self.tenant.startswith("-") else f"{tenant} {target}"
        return (
            f"The move of tenant {self.tenant!r} was interrupted, which can hold up its webhooks."
            " Unless a worker ends it within a minute,"
            f" run: fencepost tenant move {arguments}"
        )


def list_unfinished_moves(
    owner: Connection[Any], tenant: str | None = None
) -> Sequence[UnfinishedMove]:
    """Return the unfinished moves of all tenants, or of one."""
    return fetch_all(owner, UnfinishedMove, _SQL.list_unfinished_moves, {"tenant": tenant})


def has_unfinished_move(conn: Connection[Any]) -> bool:
    """Return whether this node takes part in a move or, as the owner, knows of one."""
    return bool(fetch_value(conn, _SQL.has_unfinished_move))


class TenantMover:
    """Moves tenants, one after another. ``url`` is any node, with a login that may migrate."""

    def __init__(self, url: str, *, in_schema: str, actor: str) -> None:
        self._url = url
        self._schema = in_schema
        self._actor = actor
        self._connections: dict[tuple[str, str], Connection[Any]] = {}
        self._cleaned_source_nodes: set[str] = set()
        with connections.translate_database_errors(), self._connect_and_check_schema(url) as conn:
            self.fleet = read_fleet(conn)
        self.fleet.get_node(None)  # raises NotFoundError if the database is not in a fleet

    def close(self) -> None:
        """Close the connections."""
        while self._connections:
            self._connections.popitem()[1].close()

    @property
    def owner_connection(self) -> Connection[Any]:
        """A connection to the owner."""
        return self.connection_to_node(self.fleet.owner.name)

    def connection_to_node(self, name: str, purpose: str = "") -> Connection[Any]:
        """Return a cached connection to a node. Each ``purpose`` has a separate connection."""
        conn = self._connections.get((name, purpose))
        if conn is not None and conn.info.transaction_status == TransactionStatus.ACTIVE:
            conn.close()  # a signal interrupted the connection's last statement, so reconnect
        if conn is None or conn.closed:
            node = self.fleet.get_node(name)
            try:
                url = self._url if node.is_here else node.url(self._url)
                conn = self._connect_and_check_schema(url)
            except FencepostError as error:
                raise type(error)(f"node {name}: {error}") from None
            self._connections[name, purpose] = conn
        return conn

    def _connect_and_check_schema(self, url: str) -> Connection[Any]:
        with ExitStack() as stack:
            conn = stack.enter_context(
                connections.connect(url, role="owner", schema=self._schema, name="fencepost move")
            )
            schema.check_schema_compatible(conn)
            stack.pop_all()
        return conn

    def move_tenant(self, tenant: str, target: str) -> Iterator[SingleTenantMove]:
        """Finish the tenant's interrupted move, if any, and take it to a node.

        Yields the transfer after each step, and nothing if the tenant is there already.

        Raises:
            NotFoundError: there is no such tenant or node.
            ConflictError: the move is blocked; the message says by what.
            DatabaseUnavailableError: a node is unreachable, or its replication lags.
        """
        self.fleet.get_node(target)
        with self._hold_move_lock(tenant):
            for unfinished in list_unfinished_moves(self.owner_connection, tenant):
                yield from self._finish_or_undo_move(unfinished)
            home = self._home_node_name(tenant)
            if home != target:
                transfer = SingleTenantMove(self, tenant, home, target)
                transfer.check_can_move()
                yield from self._record_and_run_move(transfer)

    def resolve_interrupted_move(self, tenant: str) -> Iterator[SingleTenantMove]:
        """Finish or undo the tenant's interrupted move, if any. Yields after each step."""
        with self._hold_move_lock(tenant):
            for unfinished in list_unfinished_moves(self.owner_connection, tenant):
                yield from self._finish_or_undo_move(unfinished)

    def check_lock_is_ours(self) -> None:
        """Raise if the move's lock was lost, since another process may then have taken over."""
        self._connections[self.fleet.owner.name, "lock"].execute("SELECT")

    @contextmanager
    def _hold_move_lock(self, tenant: str) -> Iterator[None]:
        lock = self.connection_to_node(self.fleet.owner.name, "lock")
        with _translate_lock_and_db_errors(), lock.transaction():
            if not fetch_value(lock, _SQL.try_lock_move, {"tenant": tenant}):
                raise ConflictError(f"another command, or a worker, is moving tenant {tenant!r}")
            lock.execute(_SQL.set_move_lock_timeouts)
            yield

    def cancel_moves_of_lost_node(self, lost_node: str) -> None:
        """Cancel the moves between the owner and a lost node, as the fleet may end with it."""
        owner = self.fleet.owner.name
        for move in list_unfinished_moves(self.owner_connection):
            if {move.source, move.target} == {owner, lost_node}:
                SingleTenantMove(self, move.tenant, owner, owner).reopen_source_node()
                self.owner_connection.execute(_SQL.delete_move, {"tenant": move.tenant})

    def _home_node_name(self, tenant: str) -> str:
        return get_tenant(self.owner_connection, tenant).node or self.fleet.owner.name

    def _finish_or_undo_move(self, move: UnfinishedMove) -> Iterator[SingleTenantMove]:
        home = self._home_node_name(move.tenant)
        if move.source and move.target:
            transfer = SingleTenantMove(self, move.tenant, move.source, move.target)
            if home == move.source and not transfer.is_source_refusing_events():
                transfer.undo()
                params = {"from": move.source, "to": move.target, "undone": True}
                self._write_audit_entry(self.owner_connection, move.tenant, params, affected=0)
                return
        else:
            # One of the move's two nodes was lost. If the owner lists the tenant on the surviving
            # node, that node keeps the tenant's rows. Otherwise it sends them to the node that is
            # listed.
            survivor = move.source or move.target or home
            transfer = SingleTenantMove(self, move.tenant, survivor, home)
            transfer.reopen_source_node()
            if transfer.source == home:
                self.owner_connection.execute(_SQL.delete_move, transfer.params)
                return
        transfer.may_undo = home == transfer.source
        yield from self._record_and_run_move(transfer)

    def _record_and_run_move(self, transfer: SingleTenantMove) -> Iterator[SingleTenantMove]:
        self.owner_connection.execute(_SQL.record_move, transfer.params)
        for phase in transfer.run_remaining_steps(self.check_lock_is_ours):
            transfer.phase = phase
            yield transfer
            # Do not abort after the old node has stopped accepting the tenant's events and before
            # the new node has started: neither would accept them.
            if phase is not MovePhase.SWITCHING:
                self.check_lock_is_ours()
        if transfer.source not in self._cleaned_source_nodes:
            self._cleaned_source_nodes.add(transfer.source)
            with _move_step_transaction(self.connection_to_node(transfer.source)) as source:
                source.execute(_SQL.delete_stale_departures)
        with _move_step_transaction(self.owner_connection) as owner:
            owner.execute(_SQL.delete_move, transfer.params)
            params = {"from": transfer.source, "to": transfer.target}
            self._write_audit_entry(owner, transfer.tenant, params, affected=1)
        yield transfer

    def _write_audit_entry(
        self, owner: Connection[Any], tenant: str, params: Mapping[str, object], *, affected: int
    ) -> None:
        action = "tenant.move"
        actor = self._actor
        write_audit_entry(
            owner, actor=actor, action=action, target=tenant, params=params, affected=affected
        )


class SingleTenantMove:
    """The state of one tenant's move between two nodes.

    Attributes:
        may_undo: false if the source is no longer the tenant's home.
        events: how many events this run has moved.
        refused_seconds: how long the tenant could not publish, if this run began the move.
    """

    def __init__(self, mover: TenantMover, tenant: str, source: str, target: str) -> None:
        self._mover = mover
        self.tenant = tenant
        self.source = source
        self.target = target
        self.params = {"tenant": tenant, "source": source, "target": target}
        self.phase = MovePhase.PREPARING
        self.may_undo = True
        self.events = 0
        self.refused_seconds: float | None = None
        self._columns_by_table: dict[str, list[str]] = {}

    @property
    def _source_connection(self) -> Connection[Any]:
        return self._mover.connection_to_node(self.source)

    @property
    def _target_connection(self) -> Connection[Any]:
        return self._mover.connection_to_node(self.target)

    def check_can_move(self) -> None:
        """Register the tenant on both nodes, and raise if it cannot move now."""
        owner = self._mover.owner_connection
        source_revision = fetch_value(self._source_connection, _SQL.read_revision)
        target_revision = fetch_value(self._target_connection, _SQL.read_revision)
        if source_revision != target_revision:
            raise SchemaError("the two nodes have different schemas; run fencepost migrate on both")
        owner.execute(_SQL.register_tenant, self.params)
        self._wait_for_replication()
        # Create the deliveries that a subscription missed because it was replicated late. Only the
        # node that the tenant is leaving can do that.
        while missed.backfill_late_subscription(self._source_connection, self.tenant):
            pass
        if obstacle := fetch_value(
            self._source_connection, _SQL.find_obstacle_to_move, self.params
        ):
            raise ConflictError(f"tenant {self.tenant!r} cannot move yet: {obstacle}")
        # If the tenant was removed in the past, let the new node finish scanning for its events to
        # erase. Otherwise that scan would erase the events that this move brings.
        erase_tenant_data_batch(self._target_connection, self.tenant)
        if is_erasure_scan_running(self._target_connection, self.tenant):
            raise ConflictError(f"node {self.target} is erasing tenant {self.tenant!r}; try again")
        if self.source == self._mover.fleet.owner.name:
            for is_timed_out in _poll_with_deadline(_NON_CUTOVER_WAIT_TIMEOUT):
                old_transaction = fetch_value(
                    owner, _SQL.find_transaction_older_than_residency, self.params
                )
                if not old_transaction:
                    break
                if is_timed_out:
                    raise ConflictError(
                        f"a transaction on node {self.source} ({old_transaction}) is older than"
                        f" tenant {self.tenant!r} and may publish for it; try again when it has"
                        " ended"
                    )

    def _wait_for_replication(self) -> None:
        mark = write_replication_mark(self._mover.owner_connection) or 0
        for name in (self.source, self.target):
            if not wait_for_replication(
                self._mover.connection_to_node(name),
                mark,
                seconds=_NON_CUTOVER_WAIT_TIMEOUT.seconds,
            ):
                raise _replication_lag_error(name)

    def is_source_refusing_events(self) -> bool:
        """Return whether the source has stopped taking events."""
        return self._read_residency_state(self._source_connection) != "here"

    def run_remaining_steps(self, check_lock: Callable[[], object]) -> Iterator[MovePhase]:
        """Run the remaining steps, yielding after each. Raise if the move's lock is lost."""
        if (
            not self.is_source_refusing_events()
            or self._read_residency_state(self._target_connection) == "arriving"
        ):
            yield from self._switch_to_target(check_lock)
        with _move_step_transaction(self._mover.owner_connection) as owner:
            owner.execute(_SQL.set_tenant_home_node, self.params)
        yield MovePhase.BACKLOG
        yield from self._move_events(_SQL.list_pending_deliveries, MovePhase.BACKLOG)
        self._apply_edits_made_during_move()
        self._target_connection.execute(_SQL.start_sending, self.params)
        yield MovePhase.HISTORY
        yield from self._move_events(_SQL.list_remaining_events, MovePhase.HISTORY)
        self._apply_edits_made_during_move()
        with _move_step_transaction(self._target_connection) as target:
            self._copy_tables_to_target(_CROSS_TENANT_TABLE_RULES)
            target.execute(_SQL.delete_orphaned_idempotency_keys, self.params)
            target.execute(_SQL.delete_batch_receipts, self.params)
            review_incidents_after_move(target, self.tenant)
        yield MovePhase.HISTORY
        with _move_step_transaction(self._source_connection) as source:
            self._delete_tenant_rows(source, _HEALTH_TABLE_MOVE_RULES)
            self._set_residency_state(source, "gone")
            source.execute(_SQL.start_sending, self.params)
        # If the tenant was removed, let its erasure finish on the node that it has left.
        erase_tenant_data_batch(self._source_connection, self.tenant)
        yield MovePhase.HISTORY

    def _switch_to_target(self, check_lock: Callable[[], object]) -> Iterator[MovePhase]:
        """Switch the tenant's publishing from the source to the target, or undo the move."""
        may_be_open = False
        try:
            horizon = fetch_value(self._source_connection, _SQL.read_oldest_running_transaction_id)
            yield from self._copy_idempotency_keys()
            previous_horizon = horizon
            horizon = fetch_value(self._source_connection, _SQL.read_oldest_running_transaction_id)
            with _move_step_transaction(self._target_connection):
                self._copy_new_idempotency_keys(previous_horizon)
            closed_at = None
            if not self.is_source_refusing_events():
                self._reclaim_leases_and_roll_up()
                with _move_step_transaction(self._target_connection) as target:
                    self._set_residency_state(target, "arriving")
                    target.execute(_SQL.stop_sending, self.params)
                yield MovePhase.SWITCHING
                check_lock()
                with _move_step_transaction(self._source_connection) as source:
                    self._set_residency_state(source, "leaving")
                    bulk.expire_tenant_drafts(source, self.tenant)
                closed_at = time.monotonic()
                yield MovePhase.SWITCHING
            self._close_source_and_stage_events()
            yield MovePhase.SWITCHING
            with _move_step_transaction(self._target_connection, CUTOVER_WAIT_TIMEOUT):
                self._open_target_for_events(horizon)
                may_be_open = True
        except psycopg.Error, FencepostError, KeyboardInterrupt:
            if self.may_undo and not may_be_open:
                with suppress(psycopg.Error, FencepostError):
                    self.undo()
            raise
        self.refused_seconds = None if closed_at is None else time.monotonic() - closed_at
        yield MovePhase.SWITCHING

    def _copy_idempotency_keys(self) -> Iterator[MovePhase]:
        """Copy the idempotency keys until a batch is not full: a busy tenant keeps adding more."""
        after = str(UUID(int=0))
        is_full = True
        while is_full:
            with _move_step_transaction(self._source_connection) as source:
                cursor = source.execute(_SQL.read_idempotency_keys, self.params | {"after": after})
                ((content, after, is_full),) = cursor
            if content is None:
                return
            with _move_step_transaction(self._target_connection) as target:
                self._insert_moved_rows(target, _IDEMPOTENCY_KEYS_TABLE, content)
            yield MovePhase.PREPARING

    def _copy_new_idempotency_keys(self, horizon: object) -> None:
        with _move_step_transaction(self._source_connection) as source:
            content = fetch_value(
                source, _SQL.read_new_idempotency_keys, {**self.params, "horizon": horizon}
            )
        self._insert_moved_rows(self._target_connection, _IDEMPOTENCY_KEYS_TABLE, content)

    def _close_source_and_stage_events(self) -> None:
        """Make the source refuse new events, and pack the events that newer ones could overtake.

        They are packed for the target in one transaction. Otherwise workers could send the later
        ones out of order.
        """
        with _move_step_transaction(self._source_connection, CUTOVER_WAIT_TIMEOUT) as source:
            source.execute(_SQL.wait_for_producers, self.params)
            self._set_residency_state(source, "leaving")
            source.execute(_SQL.stop_sending, self.params)
            source.execute(_SQL.lock_outbox, self.params)
            for is_timed_out in _poll_with_deadline(CUTOVER_WAIT_TIMEOUT):
                events = fetch_column(source, _SQL.list_events_to_move_first, self.params)
                packed_count = sum(
                    map(self._stage_movable_events, self._split_into_batches(events))
                )
                if packed_count == len(events):
                    return
                if is_timed_out:
                    raise ConflictError(
                        f"an event of tenant {self.tenant!r} is still being sent, and an ordered"
                        " subscription for every tenant depends on it; try again"
                    )
                self._reclaim_leases_and_roll_up()

    def _open_target_for_events(self, horizon: object) -> None:
        target = self._target_connection
        # Check both nodes again, because another process may have undone the move.
        if self._read_residency_state(target) != "arriving" or not self.is_source_refusing_events():
            raise ConflictError(f"somebody else has ended the move of tenant {self.tenant!r}")
        arrivals = {
            "arrivals": fetch_value(
                self._source_connection, _SQL.read_subscription_arrival_times, self.params
            )
        }
        for is_timed_out in _poll_with_deadline(CUTOVER_WAIT_TIMEOUT):
            if fetch_value(target, _SQL.are_subscriptions_replicated, arrivals):
                break
            if is_timed_out:
                raise _replication_lag_error(self.target)
        self._copy_new_idempotency_keys(horizon)
        holds.exchange_holds(self._source_connection, target)
        unsent.copy_finished_rules(self._source_connection, target)
        target.execute(
            _SQL.align_subscription_arrival_times,
            arrivals | {"grace": CONFIG_EDIT_GRACE_PERIOD},
        )
        self._delete_tenant_rows(target, _HEALTH_TABLE_MOVE_RULES)
        self._copy_tables_to_target(_HEALTH_TABLE_MOVE_RULES)
        self._copy_tables_to_target(_CROSS_TENANT_TABLE_RULES)
        target.execute(_SQL.take_advisory_lock, {"lock": "webhook_outbox_id_seq"})
        position = fetch_value(self._source_connection, _SQL.read_outbox_sequence)
        target.execute(_SQL.advance_outbox_sequence, {"position": position})
        self._open_node_for_events(target)

    def _open_node_for_events(self, conn: Connection[Any]) -> list[UUID]:
        """Make a node accept the tenant's events, queued behind those that the source packed."""
        self._set_residency_state(conn, "here")
        parcels = fetch_column(self._source_connection, _SQL.list_staged_batches, self.params)
        for parcel in parcels:
            self._insert_staged_events(conn, parcel)
        conn.execute(_SQL.renumber_outbox, self.params)
        return parcels

    def reopen_source_node(self) -> None:
        """Make the source accept events and send again, and restore the rows that it packed."""
        with _move_step_transaction(self._source_connection) as source:
            parcels = self._open_node_for_events(source)
            source.execute(_SQL.delete_staged_batches, {**self.params, "parcels": parcels})
            source.execute(_SQL.delete_orphaned_idempotency_keys, self.params)
            source.execute(_SQL.delete_batch_receipts, self.params)
            source.execute(_SQL.start_sending, self.params)
        self._apply_edits_made_during_move(self._source_connection)

    def undo(self) -> None:
        """Cancel a move whose target does not accept events yet.

        Locking the tenant's row on the target keeps the target from opening meanwhile. If the
        target is unreachable, still holding the move's lock proves that no other process has opened
        it.
        """
        try:
            with _move_step_transaction(self._target_connection) as target:
                state = self._read_residency_state(target)
                if self.is_source_refusing_events():
                    if state == "here":
                        return
                    self.reopen_source_node()
                if state == "arriving":
                    self._set_residency_state(target, "gone")
                    target.execute(_SQL.start_sending, self.params)
                target.execute(_SQL.delete_orphaned_idempotency_keys, self.params)
        except psycopg.OperationalError, DatabaseUnavailableError:
            self._mover.check_lock_is_ours()
            if self.is_source_refusing_events():
                self.reopen_source_node()
            raise
        self._mover.owner_connection.execute(_SQL.delete_move, self.params)

    def _move_events(self, query: LiteralString, phase: MovePhase) -> Iterator[MovePhase]:
        """Move the events that a query lists, in as many passes as it takes."""
        yield from self._transfer_staged_events(phase)
        while True:
            after = UUID(int=0)
            listed_count = 0
            moved_before = self.events
            while rows := self._list_event_batch(query, after):
                after = rows[-1][0]
                listed_count += len(rows)
                for events in self._split_into_batches([event for _, event in rows]):
                    with (
                        suppress(*_LOCK_CONFLICT_ERRORS),
                        _move_step_transaction(self._source_connection, CUTOVER_WAIT_TIMEOUT),
                    ):
                        self._stage_movable_events(events)
                    yield phase
                    yield from self._transfer_staged_events(phase)
            if not listed_count:
                return
            if self.events == moved_before:
                yield MovePhase.WAITING
                threading.Event().wait(_NO_PROGRESS_PAUSE_SECONDS)
            self._reclaim_leases_and_roll_up()

    def _list_event_batch(self, query: LiteralString, after: UUID) -> list[tuple[UUID, UUID]]:
        with _move_step_transaction(self._source_connection) as source:
            return source.execute(
                query, {**self.params, "after": after, "maximum": _EVENTS_PER_BATCH}
            ).fetchall()

    def _split_into_batches(self, events: Sequence[UUID]) -> list[list[UUID]]:
        with _move_step_transaction(self._source_connection, CUTOVER_WAIT_TIMEOUT) as source:
            return fetch_column(
                source, _SQL.split_into_batches, {"events": encode_uuid_array(events)}
            )

    def _transfer_staged_events(self, phase: MovePhase) -> Iterator[MovePhase]:
        for parcel in fetch_column(self._source_connection, _SQL.list_staged_batches, self.params):
            with _move_step_transaction(self._target_connection) as target:
                self._insert_staged_events(target, parcel)
            yield phase
            with _move_step_transaction(self._source_connection) as source:
                source.execute(_SQL.delete_staged_batches, {**self.params, "parcels": [parcel]})
            yield phase

    def _stage_movable_events(self, events: Sequence[UUID]) -> int:
        """Pack the events that can move now into one batch for the target. Return their number."""
        source = self._source_connection
        ids = self._lock_events_and_deliveries(events)
        ((count, ids["events"], ids["deliveries"]),) = source.execute(_SQL.list_movable_events, ids)
        if not count:
            return 0
        source.execute(_SQL.record_departing_deliveries, ids)
        params = {**self.params, **ids, "parcel": uuid4()}
        for table in reversed(list(EVENT_TABLE_MOVE_RULES)):
            if table == _TRAIL_TABLE:  # the trail is append-only, so copy it without deleting
                query = _compose_table_sql(table, _SQL.stage_copied_rows)
            else:
                query = sql.SQL(_SQL.stage_deleted_rows).format(
                    rows=_compose_table_sql(table, _SQL.delete_tenant_rows)
                )
            source.execute(
                query, params | {"table": table, "columns": self._column_names_of_table(table)}
            )
        self.events += count
        return int(count)

    def _lock_events_and_deliveries(self, events: Sequence[UUID]) -> dict[str, str]:
        """Lock the events and their deliveries, except those that a worker holds.

        A worker cannot send or settle a locked delivery. If a worker has just claimed one, all
        locks are released and taken again. Otherwise it and the move would wait for each other.
        """
        source = self._source_connection
        params = {"events": encode_uuid_array(events)}
        while True:
            with source.transaction():
                ((_, locked, deliveries, is_leased),) = source.execute(
                    _SQL.lock_events_and_deliveries, params
                )
                if not is_leased:
                    return {"events": locked, "deliveries": deliveries}
                raise psycopg.Rollback

    def _insert_staged_events(self, conn: Connection[Any], parcel: UUID) -> None:
        params = {**self.params, "parcel": parcel}
        if not conn.execute(_SQL.record_batch_receipt, params).rowcount:
            return
        parts = {
            table: rest
            for table, *rest in self._source_connection.execute(_SQL.read_staged_batch, params)
        }
        if "webhook_deliveries" in parts:
            conn.execute(_SQL.block_trail_retention)
        for table in sorted(parts, key=list(EVENT_TABLE_MOVE_RULES).index):
            columns, content = parts[table]
            self._insert_moved_rows(conn, table, content, columns)

    def _insert_moved_rows(
        self, conn: Connection[Any], table: str, content: str | None, columns: Sequence[str] = ()
    ) -> None:
        if content is None:
            return
        rule = _MOVE_RULE_BY_TABLE[table]
        columns = columns or self._column_names_of_table(table)
        values = [
            sql.SQL(rule.values[name]) if name in rule.values else sql.Identifier("r", name)
            for name in columns
        ]
        query = sql.SQL(_SQL.insert_moved_rows).format(
            table=sql.Identifier(table),
            columns=sql.SQL(", ").join(map(sql.Identifier, columns)),
            values=sql.SQL(", ").join(values),
            ending=sql.SQL(rule.ending),
        )
        conn.execute(query, {"content": content})

    def _column_names_of_table(self, table: str) -> list[str]:
        if table not in self._columns_by_table:
            self._columns_by_table[table] = fetch_column(
                self._source_connection, _SQL.list_column_names, {"table": table}
            )
        return self._columns_by_table[table]

    def _copy_tables_to_target(self, tables: Mapping[str, _TableMoveRule]) -> None:
        for table in tables:
            content = fetch_value(
                self._source_connection,
                _compose_table_sql(table, _SQL.read_tenant_rows),
                self.params,
            )
            self._insert_moved_rows(self._target_connection, table, content)

    def _delete_tenant_rows(
        self, conn: Connection[Any], tables: Mapping[str, _TableMoveRule]
    ) -> None:
        for table in tables:
            conn.execute(_compose_table_sql(table, _SQL.delete_tenant_rows), self.params)

    def _apply_edits_made_during_move(self, conn: Connection[Any] | None = None) -> None:
        """Apply the edits (ordering, removal) that were made while the rows were between nodes."""
        conn = conn or self._target_connection
        # Take and release the fan-out's lock. An edit that makes a subscription ordered holds it
        # while it marks the deliveries, so this waits for such an edit.
        with _move_step_transaction(conn):
            conn.execute(_SQL.take_advisory_lock, {"lock": "webhook_fan_out"})
        for statement in (_SQL.mark_moved_deliveries_ordered, _SQL.restart_erasure_if_removed):
            with _move_step_transaction(conn):
                conn.execute(statement, self.params)

    def _reclaim_leases_and_roll_up(self) -> None:
        """Reap expired leases and update the rollups on the source, which may have no workers.

        A delivery can move only once it has no lease and is counted in the rollups.
        """
        conn = self._mover.connection_to_node(self.source, "upkeep")
        leases.reclaim_expired_leases(
            conn, worker_id="tenant move", silence=_RECLAIM_LEASES_AFTER_SILENCE
        )
        is_caught_up = False
        while not is_caught_up:
            with conn.transaction():
                if not rollups.try_lock_rollups(conn):
                    return
                is_caught_up = rollups.roll_up_new_trail_rows(conn).is_caught_up

    def _read_residency_state(self, conn: Connection[Any]) -> str | None:
        return fetch_value(conn, _SQL.read_residency_state, self.params)

    def _set_residency_state(self, conn: Connection[Any], state: str) -> None:
        conn.execute(_SQL.set_residency_state, self.params | {"state": state})


@contextmanager
def _translate_lock_and_db_errors() -> Iterator[None]:
    try:
        with connections.translate_database_errors():
            yield
    except _LOCK_CONFLICT_ERRORS as error:
        raise ConflictError(
            "an open transaction, such as a producer's, is in the way; find it in"
            " pg_stat_activity, and try again"
        ) from error


@contextmanager
def _move_step_transaction(
    conn: Connection[Any], lock_timeout: timedelta = _NON_CUTOVER_WAIT_TIMEOUT
) -> Iterator[Connection[Any]]:
    with conn.transaction():
        conn.execute(
            _SQL.configure_move_transaction,
            {"patience": connections.format_postgres_duration(lock_timeout)},
        )
        yield conn


def _poll_with_deadline(limit: timedelta) -> Iterator[bool]:
    """Yield whether ``limit`` has passed, endlessly and with a short sleep in between."""
    deadline = time.monotonic() + limit.total_seconds()
    while True:
        yield time.monotonic() > deadline
        threading.Event().wait(_NO_PROGRESS_PAUSE_SECONDS / 5)


def _compose_table_sql(table: str, statement: LiteralString) -> sql.Composed:
    return sql.SQL(statement).format(
        table=sql.Identifier(table), rows=sql.SQL(_MOVE_RULE_BY_TABLE[table].rows)
    )


def _replication_lag_error(node: str) -> DatabaseUnavailableError:
    return DatabaseUnavailableError(f"the copies on node {node} are behind; see: fencepost doctor")

"""Writes a batch of outbox rows as events on their tenants' nodes, or records them as refused."""

import logging
import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from typing import Any, Final
from uuid import UUID

import psycopg
from psycopg import Connection

from fencepost.connections import as_wrong_node_error
from fencepost.errors import NodeUnreachableError
from fencepost.producer import NewEvent, Producer
from fencepost.relay import rows as rules
from fencepost.relay.identity import StoredKey
from fencepost.relay.rows import RefusalCode, Row, RowRefusedError
from fencepost.store.connections import connect
from fencepost.store.fleet import Fleet, Node, read_fleet
from fencepost.store.relay import intake, refusals
from fencepost.store.relay.intake import OwnerFactsForBatch, ValidatedOutboxRow
from fencepost.store.relay.sources import SourceLease
from fencepost.store.sending.refused_rows import first_line_of_error
from fencepost.worker.loop import ReconnectingDbConnection
from fencepost.worker.relay.identity import BatchIdentifier, Identity
from fencepost.worker.relay.link import NodeConnections, NodePool

log = logging.getLogger(__name__)


NODE_STATEMENT_TIMEOUT: Final = timedelta(seconds=10)
MAX_BATCH_CHECK_SECONDS: Final = 1.0
"""A batch ends with the row by which its schema checks have taken this long."""
_CLIENT_TIMEOUT_MARGIN_SECONDS: Final = 2.0
_MAX_ROUNDS: Final = 4
_DOUBTFUL_REASON: Final = (
    "its event_id was used before, for content that can no longer be compared; a retry sends it"
)
_REUSED_REASON: Final = "its idempotency key was used before, and its event_id with other content"
_CHANGED_REASON: Final = (
    "it is marked as relayed, but no event has this content, so it may have been changed since;"
    " a retry sends it"
)
_UNDATED_REASON: Final = (
    "it may belong to a discard of unsent events, which its published_at cannot tell; a retry sends"
    " it"
)
_PREDECESSOR_REASON: Final = (
    "it may have been written before its tenant was removed and created again; a retry sends it"
)
_FOREIGN_MARK_REASON: Final = (
    "its relayed_at was not set by this source's relay, so it may have been sent from elsewhere;"
    " a retry sends it"
)
_CHANGEABLE_RULES: Final = {
    RefusalCode.TOO_LARGE,
    RefusalCode.NOT_ENCRYPTED,
    RefusalCode.SCHEMA_MISMATCH,
}
_INVALID_ROW_ERRORS: Final = (
    psycopg.DataError,
    psycopg.IntegrityError,
    psycopg.errors.RaiseException,
    psycopg.errors.ProgramLimitExceeded,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class SharedRelayResources:
    """The connection and settings that all relays of a worker share.

    Attributes:
        db: the worker's own database, in which the sources are configured.
        url: that database's URL. Its login is also used for the other nodes of a fleet.
    """

    db: ReconnectingDbConnection
    url: str
    producer: Producer
    environment: str | None
    retention: timedelta
    clock: Callable[[], float]
    node_pools: dict[str, NodePool] = field(default_factory=dict)


class NodeLostEventsError(Exception):
    """A node may have lost events, so relayed rows were requeued. Read the batch again."""


@dataclass(slots=True)
class BatchWriteResult:
    """The result of writing a batch. A row that is not in ``done`` must be read again.

    Attributes:
        done: the rows whose event or refusal is committed, grouped by the time of the write on the
            clock of the node that stored it.
        to_erase: the ids of the rows that no source may keep, such as a removed tenant's.
        cut_at: the index of the first row that was not looked at, if schema checks took too long.
        slowest_tenant: the tenant whose checks took longest in a batch that was cut.
    """

    done: dict[datetime, list[Row]] = field(default_factory=lambda: defaultdict(list))
    to_erase: set[int] = field(default_factory=set)
    cut_at: int | None = None
    slowest_tenant: str | None = None

    @property
    def relayed_or_refused_rows(self) -> list[Row]:
        """All rows whose event or refusal is committed."""
        return [row for group in self.done.values() for row in group]


@dataclass(slots=True)
class _Writes:
    """What the writes of a batch have come to, by event id.

    Attributes:
        committed: when each event or refusal was stored.
        refused: the refusals that are yet to be stored.
        skipped: when a node made no event of a row, and its objection. None means a repeat.
    """

    committed: dict[UUID, datetime] = field(default_factory=dict)
    refused: list[tuple[Row, RowRefusedError]] = field(default_factory=list)
    skipped: dict[UUID, tuple[datetime | None, RowRefusedError | None]] = field(
        default_factory=dict
    )


class SourceEventWriter:
    """Writes the events of one source, under one lease.

    Args:
        unmark: requeues the kept rows that were relayed after a given time and lost, and returns
            whether there were any.

    Attributes:
        blocked: the tenants whose node did not accept a row, with that node's name. Their later
            rows must not be written, or they would overtake that row.
        max_payload_bytes: the installation's limit, as last read.
    """

    def __init__(
        self,
        context: SharedRelayResources,
        lease: SourceLease,
        *,
        unmark: Callable[[datetime], bool],
    ) -> None:
        self.blocked: dict[str, str | None] = {}
        self.max_payload_bytes = 0
        self.nodes = NodeConnections(
            self._connect_to_node, clock=context.clock, pools=context.node_pools
        )
        self._context = context
        self._producer = context.producer
        self._lease = lease
        self._requeue_relayed_rows = unmark
        self._fleet = Fleet()

    def check_lease_and_node_data_loss(self) -> datetime:
        """Check the lease, and whether a node has lost events. Return our database's time.

        Raises SourceLeaseLostError and NodeLostEventsError.
        """
        prepared = self._read_facts_from_owner_node(())
        self._refresh_fleet_nodes(prepared)
        others = [node.name for node in self._fleet if not node.is_here]
        self.nodes.forget_nodes_except(set(others))
        for name in (None, *others):
            with suppress(NodeUnreachableError), self._use_node_connection(name) as conn:
                is_ready = intake.node_accepts_source_lease(conn, self._lease)
            if name not in self.nodes.away and not is_ready:
                with suppress(NodeUnreachableError):
                    self._fence_and_recover_node(name)
        return prepared.now

    def run_on_nodes[T](self, work: Callable[[Connection[Any]], T]) -> list[T]:
        """Return what ``work`` returns on our database, and on each other node that answers."""
        results = []
        for name in (None, *(node.name for node in self._fleet if not node.is_here)):
            with suppress(NodeUnreachableError), self._use_node_connection(name) as conn:
                results.append(work(conn))
        return results

    def resume_reachable_tenants(self) -> bool:
        """Unblock the tenants whose node is reachable. Return whether there were any."""
        for node in self._fleet:
            if node.name in self.nodes.away:
                self.nodes.get_or_connect(node)
        reachable_tenants = [
            tenant for tenant, node in self.blocked.items() if node not in self.nodes.away
        ]
        for tenant in reachable_tenants:
            del self.blocked[tenant]
        return bool(reachable_tenants)

    def write_rows_as_events(self, rows: Sequence[Row]) -> BatchWriteResult:
        """Write each row as an event or a refusal, in order, until the time for checks is used up.

        Raises SourceLeaseLostError and NodeLostEventsError.
        """
        outcome = BatchWriteResult()
        writes = _Writes()
        rest = self._write_round(rows, writes, outcome, max_seconds=MAX_BATCH_CHECK_SECONDS)
        for _ in range(_MAX_ROUNDS - 1):
            if rest:
                rest = self._write_round(rest, writes, outcome, max_seconds=math.inf)
        return outcome

    def identify(self, rows: Sequence[Row]) -> list[Identity]:
        """Return the ids under which rows are stored, and write nothing."""
        return self._identify(rows, self._read_facts_from_owner_node(rows))

    def close(self) -> None:
        """Close the connections to other nodes."""
        self.nodes.close()

    def _write_round(
        self, rows: Sequence[Row], writes: _Writes, outcome: BatchWriteResult, *, max_seconds: float
    ) -> list[Row]:
        """Write rows, and return those to identify again: another source may have taken an id."""
        prepared = self._read_facts_from_owner_node(rows)
        if prepared.removals:
            outcome.to_erase |= {row.id for row in rows if _is_tenant_removed(row, prepared)}
        by_node: dict[str | None, list[ValidatedOutboxRow]] = defaultdict(list)
        by_id: dict[UUID, list[Row]] = {}
        check_seconds: dict[str | None, float] = defaultdict(float)  # by tenant
        for index, identity in enumerate(self._identify(rows, prepared)):
            row = rows[index]
            if sum(check_seconds.values()) >= max_seconds:
                outcome.cut_at = index
                outcome.slowest_tenant = max(check_seconds, key=check_seconds.__getitem__)
                break
            if identity.is_stored or self._is_forgotten(row, prepared):
                outcome.done[prepared.now].append(
                    replace(row, is_left=True) if identity.is_left else row
                )
                continue
            if row.tenant in self.blocked:
                continue
            repeats = by_id.setdefault(identity.id, [])
            repeats.append(row)
            if len(repeats) > 1:
                continue
            began = self._context.clock()
            if accepted := self._validate_and_seal_row(row, identity, prepared, writes):
                by_node[prepared.homes.get(row.tenant or "")].append(accepted)
            if row.event_type in prepared.rules.schemas:
                tenant = rules.tenant_if_valid(row, prepared.rules.codec)
                check_seconds[tenant] += self._context.clock() - began
        for name, batch in by_node.items():
            self._publish_to_node(name, batch, writes)
        self._store_refused_rows(prepared, writes)
        return self._finish_round(by_id, writes, outcome)

    def _finish_round(
        self, by_id: dict[UUID, list[Row]], writes: _Writes, outcome: BatchWriteResult
    ) -> list[Row]:
        """Count the committed rows as done. Return the others unless their tenant is blocked."""
        rest = []
        for id_, repeats in by_id.items():
            if at := writes.committed.pop(id_, None):
                outcome.done[at] += repeats
            elif repeats[0].tenant not in self.blocked:
                rest += repeats
        return rest

    def _identify(self, rows: Sequence[Row], prepared: OwnerFactsForBatch) -> list[Identity]:
        identifier = BatchIdentifier(
            self._lease.source_id,
            [node.name for node in self._fleet if not node.is_here],
            self._use_node_connection,
            keyring=self._context.producer.keyring,
            clock=self._context.clock,
        )
        identities = identifier.identify(rows, prepared.taken)
        for tenant, node in prepared.homes.items():
            if node in identifier.unasked:
                self.blocked[tenant] = node
        return identities

    def _is_forgotten(self, row: Row, prepared: OwnerFactsForBatch) -> bool:
        """Return whether we relayed a row so long ago that retention may have deleted its event."""
        if row.relayed_at is None or row.is_left or _has_foreign_mark(row, prepared):
            return False
        return row.relayed_at < (prepared.now - self._context.retention).timestamp()

    def _read_facts_from_owner_node(self, rows: Sequence[Row]) -> OwnerFactsForBatch:
        with self._context.db.borrow() as conn:
            prepared = intake.read_facts_from_owner_node(
                conn,
                self._lease,
                rows,
                environment=self._context.environment,
                clock=self._context.clock,
            )
        self.max_payload_bytes = prepared.rules.max_payload_bytes
        self._producer = replace(self._producer, compress=prepared.compress)
        if set(prepared.homes.values()) - {node.name for node in self._fleet}:
            self._refresh_fleet_nodes(prepared)
        return prepared

    def _refresh_fleet_nodes(self, prepared: OwnerFactsForBatch) -> None:
        if prepared.is_fleet or self._fleet:
            with self._context.db.borrow() as conn:
                self._fleet = read_fleet(conn)

    def _validate_and_seal_row(
        self, row: Row, identity: Identity, prepared: OwnerFactsForBatch, writes: _Writes
    ) -> ValidatedOutboxRow | None:
        """Validate and encrypt a row. If it is to make no event, note that in ``writes``."""
        producer = self._producer
        if identity.id != row.event_id:
            row = replace(row, event_id=identity.id, original_id=row.original_id or row.event_id)
        try:
            _check_tenant_not_removed(row, prepared)
            row = rules.decrypt_payload_and_refs(row, producer.keyring)
            _check_not_in_doubt(row, identity, prepared)
            if writes.skipped and row.event_id in writes.skipped:
                at, objection = writes.skipped.pop(row.event_id)
                _check_repeat(row, objection)
                if not self._block_if_event_is_moving(row, prepared):
                    writes.committed[row.event_id] = at or prepared.now
                return None
            content = rules.validate_row(row, prepared.rules)
        except RowRefusedError as error:
            if error.code in _CHANGEABLE_RULES and self._is_kept_repeat(row, prepared):
                writes.committed[row.event_id] = prepared.now
            elif row.tenant not in self.blocked:
                writes.refused.append((row, error))
            return None
        event = NewEvent(
            row.event_type,
            content.payload,
            content.content_type,
            content.idempotency_key,
            row.tenant,
            content.refs,
            row.subscription,
        )
        return ValidatedOutboxRow(row, producer.seal(event, row.event_id), content.trace)

    def _block_if_event_is_moving(self, row: Row, prepared: OwnerFactsForBatch) -> bool:
        """Block a row's tenant while its id belongs to an event that no node can show us."""
        if prepared.is_fleet and row.tenant is not None:
            key = self._read_key(row, prepared)
            if key and key.event_id == row.event_id:
                self.blocked[row.tenant] = prepared.homes.get(row.tenant)
        return row.tenant in self.blocked

    def _is_kept_repeat(self, row: Row, prepared: OwnerFactsForBatch) -> bool:
        """Return whether a kept row repeats a key. It made no event, so later rules spare it."""
        if row.relayed_at is None or row.idempotency_key is None:
            return False
        key = self._read_key(row, prepared)
        return key is not None and key.is_repeated_by(row, self._context.producer.keyring)

    def _read_key(self, row: Row, prepared: OwnerFactsForBatch) -> StoredKey | None:
        """Read a row's idempotency key from its tenant's node, or block the tenant."""
        node = prepared.homes.get(row.tenant or "")
        try:
            with self._use_node_connection(node) as conn:
                return intake.read_key(conn, row)
        except NodeUnreachableError:
            self.blocked[row.tenant or ""] = node
        except UnicodeError, psycopg.DataError:  # our encoding cannot have such a key
            pass
        return None

    def _publish_to_node(
        self, name: str | None, batch: Sequence[ValidatedOutboxRow], writes: _Writes
    ) -> None:
        """Write a batch to one node. A rejected batch is halved until the faulty row is found."""
        batch = [accepted for accepted in batch if accepted.row.tenant not in self.blocked]
        if not batch:
            return
        try:
            written = self._write_batch(name, batch)
        except NodeUnreachableError:
            self.blocked |= {accepted.row.tenant or "": name for accepted in batch}
        except psycopg.Error as error:
            if as_wrong_node_error(error) is None and not isinstance(error, _INVALID_ROW_ERRORS):
                raise
            self._bisect_rejected_batch(name, batch, error, writes)
        else:
            writes.committed |= {accepted.row.event_id: written.at for accepted in batch}
            for id_, objection in written.skipped.items():
                writes.skipped[id_] = writes.committed.pop(id_), objection

    def _bisect_rejected_batch(
        self,
        name: str | None,
        batch: Sequence[ValidatedOutboxRow],
        error: psycopg.Error,
        writes: _Writes,
    ) -> None:
        """Retry each half of a rejected batch. Refuse a single row, unless its tenant has moved."""
        if len(batch) > 1:
            self._publish_to_node(name, batch[: len(batch) // 2], writes)
            self._publish_to_node(name, batch[len(batch) // 2 :], writes)
        elif as_wrong_node_error(error) is not None:
            self.blocked[batch[0].row.tenant or ""] = name
        else:
            objection = RowRefusedError(RefusalCode.INVALID, first_line_of_error(error))
            writes.skipped[batch[0].row.event_id] = None, objection

    def _write_batch(
        self, name: str | None, batch: Sequence[ValidatedOutboxRow]
    ) -> intake.NodeCommitResult:
        while True:
            with self._use_node_connection(name) as conn:
                written = intake.publish_rows(
                    conn,
                    self._lease,
                    batch,
                    producer=self._context.producer,
                    now=self._context.clock(),
                    is_owner=name is None,
                )
            if written is not None:
                return written
            self._fence_and_recover_node(name)

    def _fence_and_recover_node(self, name: str | None) -> None:
        """Store the fencing token on a node, so that it refuses earlier holders of the lease.

        If the node has restarted or failed over, requeue the rows whose events it may have lost.
        """
        with self._use_node_connection(name) as conn:
            mark = intake.store_fencing_token_on_node(conn, self._lease)
        if mark.is_intact:
            return
        # Rows that were kept before the source was added are not ours to have lost.
        since = mark.relayed_at or self._read_facts_from_owner_node(()).added_at
        has_requeued = self._requeue_relayed_rows(since)
        with self._use_node_connection(name) as conn:
            intake.let_node_accept_events(conn, self._lease, mark)
        if has_requeued:
            log.warning("source.rewound source=%s since=%s", self._lease.name, since)
            raise NodeLostEventsError

    def _store_refused_rows(self, prepared: OwnerFactsForBatch, writes: _Writes) -> None:
        if not writes.refused:
            return
        with self._context.db.borrow() as conn:
            stored = refusals.store_refused_rows(
                conn,
                self._lease,
                writes.refused,
                keyring=self._context.producer.keyring,
                codec=prepared.rules.codec,
                now=self._context.clock(),
            )
        writes.committed |= dict.fromkeys(stored, prepared.now)
        row, error = writes.refused[0]
        log.warning(
            "source.refused source=%s count=%d first=%s code=%s",
            self._lease.name, len(writes.refused), row.event_id, error.code,
        )  # fmt: skip
        writes.refused.clear()

    @contextmanager
    def _use_node_connection(self, name: str | None) -> Iterator[Connection[Any]]:
        """Yield a connection to the named node, or to the worker's own database for None.

        Raises NodeUnreachableError if the named node is unreachable.
        """
        if name is None:
            with self._context.db.borrow() as conn:
                yield conn
            return
        link = self.nodes.get_or_connect(self._fleet.get_node(name))
        if link is None:
            raise NodeUnreachableError(self.nodes.away[name])
        try:
            with link.use_with_deadline(
                NODE_STATEMENT_TIMEOUT.total_seconds() + _CLIENT_TIMEOUT_MARGIN_SECONDS
            ) as conn:
                yield conn
        except psycopg.Error as error:
            if as_wrong_node_error(error) or isinstance(error, _INVALID_ROW_ERRORS):
                raise
            self.nodes.mark_node_unreachable(name, first_line_of_error(error))
            raise NodeUnreachableError(self.nodes.away[name]) from error

    def _connect_to_node(self, node: Node) -> Connection[Any]:
        return connect(
            node.url(self._context.url),
            role="worker",
            schema=self._context.producer.schema,
            name="fencepost worker relay",
            statement_limit=NODE_STATEMENT_TIMEOUT,
        )


def _is_tenant_removed(row: Row, prepared: OwnerFactsForBatch) -> bool:
    """Return whether a row's tenant is removed, or was created again after the row was published.

    An old row must not reach a new tenant that has the same id.
    """
    if row.tenant is None or row.tenant not in prepared.removals:
        return False
    created_at = prepared.removals[row.tenant]
    published = row.inserted if row.relayed_at and row.inserted else row.published
    return created_at is None or published < created_at


def _check_tenant_not_removed(row: Row, prepared: OwnerFactsForBatch) -> None:
    if _is_tenant_removed(row, prepared):
        raise RowRefusedError(RefusalCode.TENANT_REMOVED, refusals.TENANT_REMOVED_REASON)


def _has_foreign_mark(row: Row, prepared: OwnerFactsForBatch) -> bool:
    """Return whether a row's ``relayed_at`` is a time at which this source was not relayed."""
    if row.relayed_at is None:
        return False
    return not prepared.added_at.timestamp() <= row.relayed_at <= prepared.now.timestamp()


def _check_not_in_doubt(row: Row, identity: Identity, prepared: OwnerFactsForBatch) -> None:
    """Refuse a row that may have been sent, erased or discarded. An operator decides."""
    if identity.is_doubtful:
        raise RowRefusedError(RefusalCode.KEY_REUSED, _DOUBTFUL_REASON)
    if _has_foreign_mark(row, prepared):
        raise RowRefusedError(RefusalCode.INVALID, _FOREIGN_MARK_REASON)
    # An id that is derived from the row changes with it. Only a key would then show a repeat.
    is_id_unsteady = row.event_id != row.stored_id and row.idempotency_key is None
    if row.relayed_at is not None and (row.original_id or is_id_unsteady):
        raise RowRefusedError(RefusalCode.KEY_REUSED, _CHANGED_REASON)
    created_again_at = prepared.removals.get(row.tenant or "")
    if created_again_at and (row.undated_since or row.inserted or math.inf) < created_again_at:
        raise RowRefusedError(RefusalCode.INVALID, _PREDECESSOR_REASON)
    discarded_until = prepared.discarded_until.get(row.event_type, -math.inf)
    if row.undated_since is not None and row.undated_since < discarded_until:
        raise RowRefusedError(RefusalCode.INVALID, _UNDATED_REASON)


def _check_repeat(row: Row, objection: RowRefusedError | None) -> None:
    """Refuse a row that its node has skipped, unless it merely repeats an idempotency key."""
    if objection is not None:
        raise objection
    if row.original_id is not None and row.idempotency_key is not None:
        raise RowRefusedError(RefusalCode.KEY_REUSED, _REUSED_REASON)

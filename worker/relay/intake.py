"""Writes a batch of outbox rows as events, or records them as refused."""

import logging
import math
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from typing import Final
from uuid import UUID

import psycopg

from fencepost.producer import NewEvent, Producer
from fencepost.relay import rows as rules
from fencepost.relay.rows import RefusalCode, Row, RowRefusedError
from fencepost.store.relay import intake, refusals
from fencepost.store.relay.intake import BatchFacts, ValidatedOutboxRow
from fencepost.store.relay.sources import SourceLease
from fencepost.store.sending.refused_rows import first_line_of_error
from fencepost.worker.loop import ReconnectingDbConnection
from fencepost.worker.relay.identity import BatchIdentifier, Identity

log = logging.getLogger(__name__)

MAX_BATCH_CHECK_SECONDS: Final = 1.0
"""A batch ends with the row by which its schema checks have taken this long."""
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
    """

    db: ReconnectingDbConnection
    producer: Producer
    environment: str | None
    retention: timedelta
    clock: Callable[[], float]


class LostEventsError(Exception):
    """Our database has lost events, so relayed rows were requeued. Read the batch again."""


@dataclass(slots=True)
class BatchWriteResult:
    """The result of writing a batch. A row that is not in ``done`` must be read again.

    Attributes:
        done: the rows whose event or refusal is committed, grouped by the time of the write on our
            database's clock.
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
        skipped: when the database made no event of a row, and its objection. None means a repeat.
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
        max_payload_bytes: the installation's limit, as last read.
    """

    def __init__(
        self,
        context: SharedRelayResources,
        lease: SourceLease,
        *,
        unmark: Callable[[datetime], bool],
    ) -> None:
        self.max_payload_bytes = 0
        self._context = context
        self._producer = context.producer
        self._lease = lease
        self._requeue_relayed_rows = unmark

    def check_lease_and_data_loss(self) -> datetime:
        """Check the lease, and whether our database has lost events. Return its time.

        Raises SourceLeaseLostError and LostEventsError.
        """
        prepared = self._read_facts(())
        with self._context.db.borrow() as conn:
            is_ready = intake.is_source_lease_accepted(conn, self._lease)
        if not is_ready:
            self._fence_and_recover()
        return prepared.now

    def write_rows_as_events(self, rows: Sequence[Row]) -> BatchWriteResult:
        """Write each row as an event or a refusal, in order, until the time for checks is used up.

        Raises SourceLeaseLostError and LostEventsError.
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
        return self._identify(rows, self._read_facts(rows))

    def _write_round(
        self, rows: Sequence[Row], writes: _Writes, outcome: BatchWriteResult, *, max_seconds: float
    ) -> list[Row]:
        """Write rows, and return those to identify again: another source may have taken an id."""
        prepared = self._read_facts(rows)
        if prepared.removals:
            outcome.to_erase |= {row.id for row in rows if _is_tenant_removed(row, prepared)}
        batch: list[ValidatedOutboxRow] = []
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
            repeats = by_id.setdefault(identity.id, [])
            repeats.append(row)
            if len(repeats) > 1:
                continue
            began = self._context.clock()
            if accepted := self._validate_and_seal_row(row, identity, prepared, writes):
                batch.append(accepted)
            if row.event_type in prepared.rules.schemas:
                tenant = rules.tenant_if_valid(row, prepared.rules.codec)
                check_seconds[tenant] += self._context.clock() - began
        if batch:
            self._publish(batch, writes)
        self._store_refused_rows(prepared, writes)
        return self._finish_round(by_id, writes, outcome)

    def _finish_round(
        self, by_id: dict[UUID, list[Row]], writes: _Writes, outcome: BatchWriteResult
    ) -> list[Row]:
        """Count the committed rows as done, and return the others."""
        rest = []
        for id_, repeats in by_id.items():
            if at := writes.committed.pop(id_, None):
                outcome.done[at] += repeats
            else:
                rest += repeats
        return rest

    def _identify(self, rows: Sequence[Row], prepared: BatchFacts) -> list[Identity]:
        identifier = BatchIdentifier(
            self._lease.source_id,
            self._context.db,
            keyring=self._context.producer.keyring,
            clock=self._context.clock,
        )
        return identifier.identify(rows, prepared.taken)

    def _is_forgotten(self, row: Row, prepared: BatchFacts) -> bool:
        """Return whether we relayed a row so long ago that retention may have deleted its event."""
        if row.relayed_at is None or row.is_left or _has_foreign_mark(row, prepared):
            return False
        return row.relayed_at < (prepared.now - self._context.retention).timestamp()

    def _read_facts(self, rows: Sequence[Row]) -> BatchFacts:
        with self._context.db.borrow() as conn:
            prepared = intake.read_batch_facts(
                conn,
                self._lease,
                rows,
                environment=self._context.environment,
                clock=self._context.clock,
            )
        self.max_payload_bytes = prepared.rules.max_payload_bytes
        self._producer = replace(self._producer, compress=prepared.compress)
        return prepared

    def _validate_and_seal_row(
        self, row: Row, identity: Identity, prepared: BatchFacts, writes: _Writes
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
                writes.committed[row.event_id] = at or prepared.now
                return None
            content = rules.validate_row(row, prepared.rules)
        except RowRefusedError as error:
            if error.code in _CHANGEABLE_RULES and self._is_kept_repeat(row):
                writes.committed[row.event_id] = prepared.now
            else:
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

    def _is_kept_repeat(self, row: Row) -> bool:
        """Return whether a kept row repeats a key. It made no event, so later rules spare it."""
        if row.relayed_at is None or row.idempotency_key is None:
            return False
        try:
            with self._context.db.borrow() as conn:
                key = intake.read_key(conn, row)
        except UnicodeError, psycopg.DataError:  # our encoding cannot have such a key
            return False
        return key is not None and key.is_repeated_by(row, self._context.producer.keyring)

    def _publish(self, batch: Sequence[ValidatedOutboxRow], writes: _Writes) -> None:
        """Write a batch. A rejected batch is halved until the faulty row is found."""
        try:
            written = self._write_batch(batch)
        except _INVALID_ROW_ERRORS as error:
            if len(batch) > 1:
                self._publish(batch[: len(batch) // 2], writes)
                self._publish(batch[len(batch) // 2 :], writes)
            else:
                refusal = RowRefusedError(RefusalCode.INVALID, first_line_of_error(error))
                writes.skipped[batch[0].row.event_id] = None, refusal
        else:
            writes.committed |= {accepted.row.event_id: written.at for accepted in batch}
            for id_, objection in written.skipped.items():
                writes.skipped[id_] = writes.committed.pop(id_), objection

    def _write_batch(self, batch: Sequence[ValidatedOutboxRow]) -> intake.CommittedBatch:
        while True:
            with self._context.db.borrow() as conn:
                written = intake.publish_rows(
                    conn,
                    self._lease,
                    batch,
                    producer=self._context.producer,
                    now=self._context.clock(),
                )
            if written is not None:
                return written
            self._fence_and_recover()

    def _fence_and_recover(self) -> None:
        """Store the fencing token, so that our database refuses earlier holders of the lease.

        If it has restarted or failed over, requeue the rows whose events it may have lost.
        """
        with self._context.db.borrow() as conn:
            mark = intake.store_fencing_token(conn, self._lease)
        if mark.is_intact:
            return
        # Rows that were kept before the source was added are not ours to have lost.
        since = mark.relayed_at or self._read_facts(()).added_at
        has_requeued = self._requeue_relayed_rows(since)
        with self._context.db.borrow() as conn:
            intake.accept_events_again(conn, self._lease, mark)
        if has_requeued:
            log.warning("source.rewound source=%s since=%s", self._lease.name, since)
            raise LostEventsError

    def _store_refused_rows(self, prepared: BatchFacts, writes: _Writes) -> None:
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


def _is_tenant_removed(row: Row, prepared: BatchFacts) -> bool:
    """Return whether a row's tenant is removed, or was created again after the row was published.

    An old row must not reach a new tenant that has the same id.
    """
    if row.tenant is None or row.tenant not in prepared.removals:
        return False
    created_at = prepared.removals[row.tenant]
    published = row.inserted if row.relayed_at and row.inserted else row.published
    return created_at is None or published < created_at


def _check_tenant_not_removed(row: Row, prepared: BatchFacts) -> None:
    if _is_tenant_removed(row, prepared):
        raise RowRefusedError(RefusalCode.TENANT_REMOVED, refusals.TENANT_REMOVED_REASON)


def _has_foreign_mark(row: Row, prepared: BatchFacts) -> bool:
    """Return whether a row's ``relayed_at`` is a time at which this source was not relayed."""
    if row.relayed_at is None:
        return False
    return not prepared.added_at.timestamp() <= row.relayed_at <= prepared.now.timestamp()


def _check_not_in_doubt(row: Row, identity: Identity, prepared: BatchFacts) -> None:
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
    """Refuse a row that the database has skipped, unless it merely repeats an idempotency key."""
    if objection is not None:
        raise objection
    if row.original_id is not None and row.idempotency_key is not None:
        raise RowRefusedError(RefusalCode.KEY_REUSED, _REUSED_REASON)

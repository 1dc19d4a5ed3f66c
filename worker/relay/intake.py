"""Turns a batch of rows into events on their tenants' nodes, or into refusals."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any, Final

import psycopg
from psycopg import Connection

from fencepost.connections import wrong_node
from fencepost.errors import NodeAwayError
from fencepost.publish import NewEvent, Producer
from fencepost.relay import rows as rules
from fencepost.relay.rows import Code, RefusedError, Row
from fencepost.store.connections import connect
from fencepost.store.fleet import Fleet, Node, read_fleet
from fencepost.store.relay import intake, refusals
from fencepost.store.relay.intake import Accepted, Prepared
from fencepost.store.relay.sources import Lease
from fencepost.store.sending.refused_rows import reason_of
from fencepost.worker.loop import StepConnection
from fencepost.worker.relay.link import NodeLinks

log = logging.getLogger(__name__)

NODE_LIMIT: Final = timedelta(seconds=10)
_MARGIN_SECONDS: Final = 2.0
_ABOUT_A_ROW: Final = (
    psycopg.DataError,
    psycopg.IntegrityError,
    psycopg.errors.RaiseException,
    psycopg.errors.ProgramLimitExceeded,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Installation:
    """What a worker's relays share.

    Attributes:
        db: the worker's own database, which has the sources.
        url: its URL, whose login also serves on other nodes.
    """

    db: StepConnection
    url: str
    producer: Producer
    environment: str | None
    retention: timedelta
    clock: Callable[[], float]


class RewoundError(Exception):
    """A node may have lost events, so older rows wait again. The batch must be read anew."""


@dataclass(slots=True)
class Outcome:
    """What has become of a batch. A row that is in no group of ``done`` waits for its node.

    Attributes:
        done: the rows whose event or refusal is durable, by the time on the node that has it.
    """

    done: dict[datetime, list[Row]] = field(default_factory=lambda: defaultdict(list))
    refused: list[tuple[Row, RefusedError]] = field(default_factory=list)

    @property
    def rows(self) -> list[Row]:
        """All rows that are done."""
        return [row for group in self.done.values() for row in group]


class Intake:
    """Writes for one lease.

    Args:
        unmark: lets the rows wait again that were kept after a time, and returns if there were any.

    Attributes:
        held: the tenants whose node has not taken a row, with that node's name. Until they are
            released, none of their rows may be passed to ``write``, since it would overtake.
        max_payload_bytes: the installation's limit, as last read.
    """

    def __init__(
        self, at: Installation, lease: Lease, *, unmark: Callable[[datetime | None], bool]
    ) -> None:
        self.held: dict[str, str | None] = {}
        self.max_payload_bytes = 0
        self.nodes = NodeLinks(self._connect, clock=at.clock)
        self._at = at
        self._lease = lease
        self._unmark = unmark
        self._fleet = Fleet()

    def check_nodes(self) -> datetime:
        """Check the lease, and whether a node has lost events. Return our database's time.

        Raises LeaseLostError and RewoundError.
        """
        prepared = self._prepare(())
        self._read_fleet(prepared)
        others = [node.name for node in self._fleet if not node.is_here]
        self.nodes.keep_only(set(others))
        for name in (None, *others):
            with suppress(NodeAwayError), self._connection(name) as conn:
                is_ready = intake.is_ready(conn, self._lease)
            if name not in self.nodes.away and not is_ready:
                with suppress(NodeAwayError):
                    self._get_ready(name)
        return prepared.now

    def release(self) -> bool:
        """Release the held tenants whose node may take them now. Return whether there were any."""
        for node in self._fleet:
            if node.name in self.nodes.away:
                self.nodes.to(node)
        free = [tenant for tenant, node in self.held.items() if node not in self.nodes.away]
        for tenant in free:
            del self.held[tenant]
        return bool(free)

    def write(self, rows: Sequence[Row]) -> Outcome:
        """Make rows events or refusals, in their order. Raises like ``check_nodes``."""
        prepared = self._prepare(rows)
        outcome = Outcome()
        by_node: dict[str | None, list[Accepted]] = defaultdict(list)
        seen = set(prepared.done)
        twins: list[Row] = []  # rows with the event id of an earlier one
        for row in rows:
            if row.event_id in seen:
                (outcome.done[prepared.now] if row.event_id in prepared.done else twins).append(row)
                continue
            seen.add(row.event_id)
            if accepted := self._accept(row, prepared, outcome):
                by_node[prepared.homes.get(row.tenant or "")].append(accepted)
        for name, batch in by_node.items():
            self._publish(name, batch, outcome)
        self._record_refusals(prepared, outcome)
        finished = {row.event_id for row in outcome.rows}
        outcome.done[prepared.now] += [row for row in twins if row.event_id in finished]
        return outcome

    def close(self) -> None:
        """Close the connections to other nodes."""
        self.nodes.close()

    def _prepare(self, rows: Sequence[Row]) -> Prepared:
        with self._at.db.use() as conn:
            prepared = intake.prepare(conn, self._lease, rows, environment=self._at.environment)
        self.max_payload_bytes = prepared.rules.max_payload_bytes
        if set(prepared.homes.values()) - {node.name for node in self._fleet}:
            self._read_fleet(prepared)
        return prepared

    def _read_fleet(self, prepared: Prepared) -> None:
        if prepared.is_fleet or self._fleet:
            with self._at.db.use() as conn:
                self._fleet = read_fleet(conn)

    def _accept(self, row: Row, prepared: Prepared, outcome: Outcome) -> Accepted | None:
        """Check and encrypt a row, or add it to the refused ones."""
        producer = self._at.producer
        try:
            self._check_not_removed(row, prepared)
            row = rules.decrypt(row, producer.keyring)
            content = rules.check(row, prepared.rules)
        except RefusedError as error:
            outcome.refused.append((row, error))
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
        return Accepted(row, producer.seal(event, row.event_id), content.traceparent)

    def _check_not_removed(self, row: Row, prepared: Prepared) -> None:
        """A row that has waited since before a removal must not reach the tenant's successor."""
        if row.tenant is not None and row.tenant in prepared.removals:
            created_ago = prepared.removals[row.tenant]
            if created_ago is None or row.published < self._at.clock() - created_ago:
                raise RefusedError(Code.TENANT_REMOVED, refusals.TENANT_REMOVED)

    def _publish(self, name: str | None, batch: Sequence[Accepted], outcome: Outcome) -> None:
        """Write to one node. A batch that it rejects is halved until the row at fault is alone."""
        batch = [each for each in batch if each.row.tenant not in self.held]
        if not batch:
            return
        try:
            written = self._write_batch(name, batch)
        except NodeAwayError:
            self.held |= {each.row.tenant or "": name for each in batch}
        except psycopg.Error as error:
            if wrong_node(error) is None and not isinstance(error, _ABOUT_A_ROW):
                raise
            self._isolate(name, batch, error, outcome)
        else:
            refused = {row.event_id for row, _ in written.refused}
            outcome.refused += written.refused
            outcome.done[written.at] += [e.row for e in batch if e.row.event_id not in refused]

    def _isolate(
        self, name: str | None, batch: Sequence[Accepted], error: psycopg.Error, outcome: Outcome
    ) -> None:
        """Try each half of a rejected batch. A single row waits for its tenant, or is refused."""
        if len(batch) > 1:
            self._publish(name, batch[: len(batch) // 2], outcome)
            self._publish(name, batch[len(batch) // 2 :], outcome)
        elif wrong_node(error) is not None:
            self.held[batch[0].row.tenant or ""] = name
        else:
            outcome.refused.append((batch[0].row, RefusedError(Code.INVALID, reason_of(error))))

    def _write_batch(self, name: str | None, batch: Sequence[Accepted]) -> intake.Written:
        while True:
            with self._connection(name) as conn:
                written = intake.publish(
                    conn, self._lease, batch, producer=self._at.producer, now=self._at.clock()
                )
            if written is not None:
                return written
            self._get_ready(name)

    def _get_ready(self, name: str | None) -> None:
        """Fence off earlier holders on a node. After a restart, redo what it may have lost."""
        with self._connection(name) as conn:
            mark = intake.raise_token(conn, self._lease)
        if mark.is_intact:
            return
        has_unmarked = self._unmark(mark.relayed_at)
        with self._connection(name) as conn:
            intake.confirm_server(conn, self._lease, mark)
        if has_unmarked:
            log.warning("source.rewound source=%s since=%s", self._lease.name, mark.relayed_at)
            raise RewoundError

    def _record_refusals(self, prepared: Prepared, outcome: Outcome) -> None:
        if not outcome.refused:
            return
        with self._at.db.use() as conn:
            refusals.record(
                conn,
                self._lease,
                outcome.refused,
                keyring=self._at.producer.keyring,
                codec=prepared.rules.codec,
                now=self._at.clock(),
            )
        outcome.done[prepared.now] += [row for row, _ in outcome.refused]
        row, error = outcome.refused[0]
        log.warning(
            "source.refused source=%s count=%d first=%s code=%s",
            self._lease.name, len(outcome.refused), row.event_id, error.code,
        )  # fmt: skip

    @contextmanager
    def _connection(self, name: str | None) -> Iterator[Connection[Any]]:
        """Yield a connection to a node, or for None to our own. Raises NodeAwayError for others."""
        if name is None:
            with self._at.db.use() as conn:
                yield conn
            return
        link = self.nodes.to(self._fleet.named(name))
        if link is None:
            raise NodeAwayError(self.nodes.away[name])
        try:
            with link.use(NODE_LIMIT.total_seconds() + _MARGIN_SECONDS) as conn:
                yield conn
        except psycopg.Error as error:
            if wrong_node(error) or isinstance(error, _ABOUT_A_ROW):
                raise
            self.nodes.drop(name, reason_of(error))
            raise NodeAwayError(self.nodes.away[name]) from error

    def _connect(self, node: Node) -> Connection[Any]:
        return connect(
            node.url(self._at.url),
            role="worker",
            schema=self._at.producer.schema,
            name="fencepost worker relay",
            statement_limit=NODE_LIMIT,
        )

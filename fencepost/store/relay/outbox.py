"""The relay's statements on an application's outbox table. Each statement commits by itself."""

import hashlib
import math
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from functools import cache
from typing import Any, Final, LiteralString
from uuid import UUID

import psycopg
from psycopg import ClientCursor, Connection

from fencepost.deliveries.unsent import UnsentScope
from fencepost.errors import FencepostError
from fencepost.ids import uuid7
from fencepost.relay import times
from fencepost.relay.cursor import OutboxCursor, TableVersion
from fencepost.relay.inspection.columns import explain_type
from fencepost.relay.inspection.facts import Table
from fencepost.relay.inspection.table import check_table, describe_other_schemas, describe_problem
from fencepost.relay.rows import Row
from fencepost.relay.sources import MAX_EXACT_BACKLOG_COUNT
from fencepost.relay.times import LocalAndSourceTime
from fencepost.relay.turns import MAX_TENANTS_ON_SIDE_TRACKS
from fencepost.store.encodings import python_codec_for
from fencepost.store.queries import load_named_statements, read_whole_sql_file
from fencepost.store.relay import inspection

_SQL: Final = load_named_statements("relay/outbox.sql")

MAX_BATCH_ROWS: Final = 400
MAX_RELAY_BATCH_BYTES: Final = 2 * 1024**2
MIN_SCANNED_ROWS: Final = 50_000
MAX_SCANNED_ROWS: Final = 2_000_000
STATEMENT_TIMEOUT_SECONDS: Final = 10.0
_MIN_POSTGRES_VERSION: Final = 130000
_EVENT_ID_UUID_VERSION: Final = 7
_MAX_UUID7_MILLISECONDS: Final = 2**48 - 1
_INSPECT_EVERY_SECONDS: Final = 20.0


class SourceError(FencepostError):
    """A source cannot be read. The message says why."""


def outbox_table_ddl(schema: str | None = None) -> str:
    """Return the statement that creates a source's outbox table."""
    name = "fencepost_outbox" if schema is None else f'"{schema}".fencepost_outbox'
    return read_whole_sql_file("relay/table.sql").replace("{table}", name)


@dataclass(frozen=True, slots=True)
class OutboxReadResult:
    """One read of the outbox table. ``began`` and ``ended.ours`` are on the monotonic clock."""

    rows: Sequence[Row]
    open_transactions: Collection[int]
    is_full: bool
    began: float
    ended: LocalAndSourceTime
    file: int | None  # the table's file number
    newest_id: int | None = None  # of the table, if it is news to the cursor
    scanned_to: int | None = None  # where the read gave up looking for more rows

    @property
    def stopped_at(self) -> int | None:
        """The id after which more rows may wait, or None if the read reached the table's end."""
        return self.rows[-1].id if self.is_full else self.scanned_to

    def cut(self, at: int | None) -> OutboxReadResult:
        """Return this read without the rows from index ``at`` on, so that no cursor passes them."""
        return self if at is None else replace(self, rows=self.rows[:at], is_full=True)


@dataclass(frozen=True, slots=True)
class OutboxReadParams:
    """The parameters that all reads of the outbox table share.

    Attributes:
        max_row_bytes: a larger row is returned without its content.
        caught_up: the time of the last read that reached the end of the waiting rows.
    """

    max_row_bytes: int
    caught_up: LocalAndSourceTime | None


class SourceOutboxTable:
    """A source's outbox table, on an autocommit connection. Methods raise psycopg's errors."""

    def __init__(self, conn: Connection[Any], schema: str, *, clock: Callable[[], float]) -> None:
        self.timeout = STATEMENT_TIMEOUT_SECONDS
        self.rows_changed: Counter[str] = Counter()
        """The rows of its statements, by command."""
        self.conn = conn
        self._schema = schema
        self._table = f'"{schema}".fencepost_outbox'
        self._origin = f"{conn.info.dbname} {schema}"
        self._clock = clock
        self._max_scanned = MIN_SCANNED_ROWS
        self._encoding = conn.info.parameter_status("server_encoding") or "UTF8"
        self._codec = python_codec_for(self._encoding)
        self._connected_at = clock()
        self._inspected_at = -math.inf
        self._facts: Table | None = None
        self._warnings: list[str] = []
        self._other_schemas: list[str] | None = None
        self._expects_policies = True

    def check_usable(
        self, list_relayed: Callable[[], Collection[str]] | None = None
    ) -> Sequence[str]:
        """Raise SourceError unless this login can relay the table. Return any warnings.

        Most calls only check that the server takes writes, and repeat the last inspection's
        warnings. ``list_relayed`` returns the database's schemas that are sources; if it is given,
        outbox tables in other schemas are reported.
        """
        table = self._facts
        if table is None or self._clock() >= self._inspected_at + _INSPECT_EVERY_SECONDS:
            table = self.inspect()
        else:
            self._check_writable()
        if list_relayed and self._other_schemas is None:
            others = inspection.list_other_schemas(self.run_statement, table, ())
            if others:
                others = inspection.list_other_schemas(self.run_statement, table, list_relayed())
            self._other_schemas = others
        if self._other_schemas:
            return [describe_other_schemas(self._other_schemas), *self._warnings]
        return self._warnings

    def inspect(self, *, with_all_roles: bool = False) -> Table:
        """Read and judge the table's catalog now. Raise SourceError if it cannot be relayed."""
        if self.conn.info.server_version < _MIN_POSTGRES_VERSION:
            raise SourceError("it needs PostgreSQL 13 or later")
        self._check_writable()
        table = inspection.read_table(
            self.run_statement, self._schema, with_all_roles=with_all_roles
        )
        if table is None:
            raise SourceError(
                f"it has no table {self._schema}.fencepost_outbox; create it with the SQL of"
                " `fencepost source sql`, or name its schema with `--schema`"
            )
        findings = list(check_table(table))
        if problem := describe_problem(findings):
            raise SourceError(problem)
        self._facts = table
        self._inspected_at = self._clock()
        self._warnings = [str(finding) for finding in findings]
        self._other_schemas = None
        self._expects_policies = table.has_row_security or not table.holds_rows
        return table

    def _check_writable(self) -> None:
        is_standby, is_read_only = inspection.read_write_mode(self.run_statement)
        if is_standby:
            raise SourceError("it is a read-only standby; the URL must lead to the primary")
        if is_read_only:
            raise SourceError(
                "it is read-only (default_transaction_read_only); the URL must lead to the primary,"
                " with a login that may write"
            )

    def read_waiting_rows(
        self,
        cursor: OutboxCursor,
        read_params: OutboxReadParams,
        *,
        tenants: Collection[str],
        are_included: bool,
        keeps_rows: bool,
    ) -> OutboxReadResult:
        """Read the oldest waiting rows of these tenants, or of all others, for about a second."""
        skips_rows = keeps_rows or tenants
        read = self.read_batch(
            _SQL.waiting_rows_of_tenants_query if skips_rows else _SQL.all_waiting_rows_query,
            read_params,
            _SQL.newest_and_last_scanned_ids if skips_rows else "NULL",
            tenants=list(tenants),
            are_included=are_included,
            max_scanned=self._max_scanned,
            newest=cursor.newest_id,
            start=cursor.next_read_lower_bound,
            transactions=array_literal(cursor.floors),
            floors=array_literal(cursor.floors.values()),
        )
        if read.scanned_to is not None:
            per_second = int(self._max_scanned / max(read.ended.ours - read.began, 0.01))
            self._max_scanned = min(MAX_SCANNED_ROWS, max(MIN_SCANNED_ROWS, per_second))
        return read

    def count_by_tenant(self, after: int, *, without: Collection[str]) -> dict[str, int]:
        """Count the next waiting rows of the busiest tenants, unless one batch takes them all."""
        rows = self.run_statement(
            _SQL.count_by_tenant,
            after=after,
            without=list(without),
            limit=MAX_TENANTS_ON_SIDE_TRACKS,
            encoding=self._encoding,
        )
        counts = {}
        for tenant, count, _ in rows:
            with suppress(UnicodeError):
                counts[tenant.decode(self._codec)] = count
        size = sum(size for *_, size in rows)
        is_backlog = sum(counts.values()) > MAX_BATCH_ROWS or size > MAX_RELAY_BATCH_BYTES
        return counts if is_backlog else {}

    def read_version(self) -> TableVersion:
        """Return what shows whether the table has changed, without scanning it."""
        return TableVersion(*self.run_statement(_SQL.read_table_version)[0])

    def measure_backlog(
        self, first_id: int, caught_up: LocalAndSourceTime | None
    ) -> tuple[int, float]:
        """Return how many rows wait from the given id on, and the oldest one's age in seconds."""
        ((count, id_span, oldest, now),) = self.run_statement(
            _SQL.measure_backlog, first=first_id, limit=MAX_EXACT_BACKLOG_COUNT + 1
        )
        if not count:
            return 0, 0.0
        clocks = LocalAndSourceTime(self._clock(), now)
        if oldest is None:
            since = caught_up.ours if caught_up else self._connected_at
        else:
            since = times.estimate_publish_time(oldest, read=clocks, caught_up=caught_up)
        backlog = count if count <= MAX_EXACT_BACKLOG_COUNT else id_span
        return backlog, clocks.ours - since

    def count_unsent(self, scope: UnsentScope, now: datetime) -> int:
        """Count the waiting rows in a scope. ``now`` is the time of Fencepost's database."""
        ((count,),) = self.run_statement(
            _SQL.count_unsent,
            patterns=scope.sql_params["patterns"],
            oldest=(now - scope.since).total_seconds(),
            newest=(now - scope.until).total_seconds(),
        )
        return int(count)

    def read_batch(
        self,
        rows_sql: LiteralString,
        read_params: OutboxReadParams,
        extent_sql: LiteralString = "NULL",
        /,
        **params: object,
    ) -> OutboxReadResult:
        """Read as many of the rows that a statement selects as fit in a batch."""
        began = self._clock()
        results = self.run_statement(
            _SQL.read_batch.replace("{rows_query}", rows_sql).replace("{extent}", extent_sql),
            limit=MAX_BATCH_ROWS,
            max_bytes=MAX_RELAY_BATCH_BYTES,
            max_row_bytes=read_params.max_row_bytes,
            encoding=self._encoding,
            row_security="on" if self._expects_policies else "off",
            **params,
        )
        ended = LocalAndSourceTime(self._clock(), results[0][1])
        snapshot, _, extent, file = next(columns[:4] for columns in results if columns[0])
        open_transactions = [int(xid) for xid in snapshot.split(":")[2].split(",") if xid]
        batch = [
            self._parse_row(columns[4:], ended, read_params)
            for columns in results
            if columns[4] is not None
        ]
        if len({(row.id, row.stored_id) for row in batch}) < len(batch):
            raise SourceError("two rows have the same id and event_id; give each row its own id")
        batch.sort(key=lambda row: row.id)
        is_full = (
            len(batch) == MAX_BATCH_ROWS or sum(row.size for row in batch) >= MAX_RELAY_BATCH_BYTES
        )
        return OutboxReadResult(
            batch, open_transactions, is_full, began, ended, file, *extent or ()
        )

    def _parse_row(
        self, columns: Sequence[Any], clocks: LocalAndSourceTime, read_params: OutboxReadParams
    ) -> Row:
        id_, stored_id, stored_time, has_time, size, checksum = columns[:6]
        subscription, binary, encrypted, text, *texts = columns[6:]
        if isinstance(subscription, str):
            with suppress(ValueError):
                subscription = UUID(subscription)
        for name, value, type_ in (
            ("event_id", stored_id, UUID),
            ("subscription", subscription, UUID),
            ("binary_payload", binary, bytes),
            ("encrypted", encrypted, bytes),
        ):
            if value is not None and not isinstance(value, type_):
                raise SourceError(f"row {id_} cannot be read: {explain_type(self.inspect(), name)}")
        # A time that is too early could make an endpoint miss the event.
        published_at = stored_time if has_time else clocks.theirs
        absent_at = read_params.caught_up.ours if read_params.caught_up else -math.inf
        event_type, tenant, content_type, key, refs, traceparent = (
            None if raw is None else raw.decode(self._codec, "surrogateescape") for raw in texts
        )
        if text is not None and self._codec != "utf-8":
            text = text.decode(self._codec, "surrogateescape").encode("utf-8", "surrogateescape")
        return Row(
            id=id_,
            stored_id=stored_id,
            event_id=_event_id_for_row(stored_id, id_, stored_time or 0, self._origin),
            published=times.estimate_publish_time(
                published_at, read=clocks, caught_up=read_params.caught_up
            ),
            inserted=times.estimate_insert_time(
                published_at, read=clocks, caught_up=read_params.caught_up
            ),
            undated_since=None if has_time else absent_at,
            event_type=event_type or "",
            tenant=tenant,
            content_type=content_type,
            idempotency_key=key,
            refs=refs,
            traceparent=traceparent,
            subscription=subscription,
            payload=text,
            binary_payload=binary,
            encrypted=encrypted,
            size=size,
            checksum=checksum,
            is_left=size > read_params.max_row_bytes,
        )

    def run_statement(self, statement: str, **params: object) -> list[Any]:
        """Run a statement, in which ``{table}`` stands for the outbox table."""
        query = _expand(statement).replace("{table}", self._table)
        # Only reads are strict: a DELETE may fire a trigger that uses a table with policies.
        params.setdefault("row_security", "on")
        with ClientCursor(self.conn) as cur:
            cur.execute(query.encode(), {"timeout": f"{self.timeout * 1000:.0f}", **params})
            while cur.nextset():
                pass
            self.rows_changed[(cur.statusmessage or "").partition(" ")[0]] += cur.rowcount
            return cur.fetchall() if cur.description else []


@cache
def _expand(statement: str) -> str:
    """Return a statement as it is sent, without its layout: psycopg caches only short queries."""
    query = f"{_SQL.configure_transaction}\n{statement}".replace("{checksum}", _SQL.row_checksum)
    return " ".join(line.partition("-- ")[0].strip() for line in query.splitlines())


def _event_id_for_row(
    stored_id: UUID | None, row_id: int, published_at: float, origin: str
) -> UUID:
    """Return the row's id if it is a UUIDv7, as events need. Otherwise derive a stable UUIDv7."""
    if stored_id and stored_id.version == _EVENT_ID_UUID_VERSION:
        return stored_id
    # Row ids repeat among sources, so a row without a UUID needs something else to set it apart.
    fallback = published_at if published_at > 0 else origin
    digest = hashlib.sha256(f"{stored_id or fallback} {row_id}".encode()).digest()
    return uuid7(int(min(max(published_at * 1000, 0), _MAX_UUID7_MILLISECONDS)), digest[:10])


def array_literal(values: Collection[object]) -> str:
    """Return an array of numbers or UUIDs as text."""
    return "{" + ",".join(map(str, values)) + "}"


def to_source_error(error: psycopg.Error) -> SourceError:
    """Turn an error of a source's database into a SourceError worded for an operator."""
    text = " ".join((error.diag.message_primary or str(error)).split())[:300]
    if isinstance(error, psycopg.errors.QueryCanceled | psycopg.errors.LockNotAvailable):
        return SourceError(f"it is too slow, or its table is locked: {text}")
    if isinstance(error, psycopg.OperationalError):
        return SourceError(f"it cannot be reached: {text}")
    return SourceError(f"it refuses the relay: {text}")

"""Checks a live database against the invariants in ``verify.sql``, in short batches."""

import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from enum import StrEnum
from functools import partial
from types import MappingProxyType
from typing import Any, Final, Literal, LiteralString, NamedTuple
from uuid import UUID

import psycopg
from psycopg import Connection, sql
from psycopg.rows import scalar_row

from fencepost.deliveries.states import FINISHED, TRANSITIONS, UNDER_LEASE, Fact
from fencepost.ids import uuid7
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_all, fetch_column

_SQL: Final = load_named_statements("history/verify.sql")

CONFIG_EDIT_GRACE_PERIOD: Final = timedelta(minutes=1)
"""How long an edit may take to apply: a subscription may be uncommitted during a fan-out."""

_MAX_ROWS_PER_GLOBAL_RULE: Final = 10_000

MAX_VIOLATIONS_SHOWN: Final = 100
"""The most violations that are kept for each rule. The rest are only counted."""

_MAX_BATCH_SIZE: Final = 2_000
"""The most ids in a batch: few enough for its query to fit in the server's ``work_mem``."""

_TARGET_BATCH_SECONDS: Final = 0.2

_MIN_UUID = UUID(int=0)
_MAX_UUID = UUID(int=(1 << 128) - 1)

type ProgressBarFactory = Callable[[str, int], AbstractContextManager[Callable[[int], None]]]
"""A progress display. Takes a label and an estimated total, and yields an update function."""


class InvariantScope(StrEnum):
    """What a rule checks. Deliveries and events are checked in batches, the rest in one query."""

    DELIVERY = "delivery"
    EVENT = "event"
    WHOLE = "whole"


@dataclass(frozen=True, slots=True)
class InvariantRule:
    """An invariant, with its description and a query for the rows that violate it."""

    name: str
    subject: InvariantScope
    says: str
    query: LiteralString


def _parse_invariant_rules() -> Mapping[str, InvariantRule]:
    rules = {}
    for whole_name, text in _SQL:
        subject, _, name = whole_name.partition("_")
        if name and subject in set(InvariantScope):
            description = text.partition("\n")[0].removeprefix("-- ")
            rules[name] = InvariantRule(name, InvariantScope(subject), description, text)
    return MappingProxyType(rules)


INVARIANT_RULES: Final = _parse_invariant_rules()


class IdBatch(NamedTuple):
    """A batch of delivery or event ids in ``(after, last]``, in ascending order."""

    after: UUID
    last: UUID
    ids: Sequence[UUID]
    is_whole: bool
    """Whether to check the entire id range, not only ``ids``. That also finds orphaned rows."""


@dataclass(frozen=True, slots=True)
class RuleViolation:
    """A row that violates a rule, as JSON. Its columns depend on the rule."""

    rule: str
    row: Mapping[str, Any]


def verify_deliveries(conn: Connection[Any], batch: IdBatch) -> list[RuleViolation]:
    """Check deliveries against their trails, and each trail row against the previous one."""
    between = _SQL.id_range_condition if batch.is_whole else _SQL.id_list_condition
    query = (
        _SQL.verify_deliveries
        .replace("{trail_ids}", between.replace("{id}", "a.delivery_id"))
        .replace("{delivery_ids}", between.replace("{id}", "d.id"))
        .replace("{rules}", _union_of_rules_sql(InvariantScope.DELIVERY))
    )  # fmt: skip
    params = {
        "facts": list(Fact),
        "leased": list(UNDER_LEASE),
        "finished": list(FINISHED),
        "moves": [">".join((origin, *move.rows)) for (origin, _), move in TRANSITIONS.items()],
    }
    return _find_violations(conn, query, params | _id_batch_sql_params(batch))


def verify_events(
    conn: Connection[Any], batch: IdBatch, *, grace: timedelta = CONFIG_EDIT_GRACE_PERIOD
) -> list[RuleViolation]:
    """Check that events have the deliveries they should have."""
    between = _SQL.id_range_condition if batch.is_whole else _SQL.id_list_condition
    event_ids = between.replace("{id}", "e.id")
    query = (
        _SQL.verify_events
        .replace("{rules}", _union_of_rules_sql(InvariantScope.EVENT))
        .replace("{event_ids}", event_ids)
        .replace("{event_ids_in_outbox}", between.replace("{id}", "o.event_id"))
        .replace("{event_ids_of_deliveries}", between.replace("{id}", "d.event_id"))
    )  # fmt: skip
    params = _id_batch_sql_params(batch)
    types = fetch_column(
        conn, _SQL.list_event_types_in_batch.replace("{event_ids}", event_ids), params
    )
    params |= {"types": types, "grace": grace}
    return _find_violations(conn, query, params)


def verify_global_rules(conn: Connection[Any]) -> list[RuleViolation]:
    """Check the data that stays small in any database: leases, limits, outbox and bulk jobs."""
    return _find_violations(
        conn,
        _union_of_rules_sql(InvariantScope.WHOLE),
        {"grace": CONFIG_EDIT_GRACE_PERIOD, "newest": _MAX_ROWS_PER_GLOBAL_RULE},
    )


def _union_of_rules_sql(subject: InvariantScope) -> LiteralString:
    """Combine the rules for one kind of target into one query, so that they share a snapshot."""
    return "\nUNION ALL\n".join(
        f"SELECT '{rule.name}' AS rule, to_jsonb(r) AS row FROM (\n{rule.query}\n) r"
        for rule in INVARIANT_RULES.values()
        if rule.subject is subject
    )


def _id_batch_sql_params(batch: IdBatch) -> dict[str, Any]:
    return {"after": batch.after, "last": batch.last, "ids": list(batch.ids)}


def _find_violations(
    conn: Connection[Any], query: LiteralString, params: Mapping[str, Any]
) -> list[RuleViolation]:
    # Plan each batch separately: a generic plan cannot know how few rows a range of ids holds.
    return fetch_all(conn, RuleViolation, query, params, prepare=False)


type _BatchCheckFunction = Callable[[Connection[Any], IdBatch], list[RuleViolation]]


@dataclass(slots=True)
class VerificationResult:
    """The result of checking a database's invariants.

    Attributes:
        there: the estimated number of ``deliveries`` and ``events``.
        judged: how many of each were checked.
        broken: the number of violations by rule.
        rows: the first ``MAX_VIOLATIONS_SHOWN`` violations of each rule.
    """

    coverage: Literal["all", "sample", "since"]
    there: Mapping[str, int]
    judged: Counter[str] = field(default_factory=Counter)
    broken: Counter[str] = field(default_factory=Counter)
    rows: dict[str, list[Mapping[str, Any]]] = field(default_factory=dict)

    def add_violations(self, faults: Iterable[RuleViolation]) -> None:
        """Record violations."""
        for fault in faults:
            self.broken[fault.rule] += 1
            if self.broken[fault.rule] <= MAX_VIOLATIONS_SHOWN:
                self.rows.setdefault(fault.rule, []).append(fault.row)


def verify_database(
    conn: Connection[Any],
    *,
    since: datetime | None = None,
    maximum: int | None = None,
    grace: timedelta = CONFIG_EDIT_GRACE_PERIOD,
    watch: ProgressBarFactory = lambda _what, _total: nullcontext(lambda _done: None),
    rest: Callable[[float], object] = lambda _took: None,
) -> VerificationResult:
    """Check all invariants, in short read-only statements on an autocommit connection.

    ``since`` limits the check to rows created or changed since then. Otherwise, a table with more
    than ``maximum`` rows is sampled. The last argument is called after each batch, with the
    seconds that it took.
    """
    checks: dict[str, _BatchCheckFunction] = {
        "deliveries": verify_deliveries,
        "events": partial(verify_events, grace=grace),
    }
    start = _MIN_UUID if since is None else uuid7(int(since.timestamp() * 1000), bytes(10))
    estimates = {table: _estimate_row_count(conn, table, start) for table in checks}
    is_sample = since is None and maximum is not None and max(estimates.values()) > maximum
    coverage: Literal["all", "sample", "since"] = "all"
    if since:
        coverage = "since"
    elif is_sample:
        coverage = "sample"
    result = VerificationResult(coverage, estimates)
    for table, check in checks.items():
        batcher = _BatchVerifier(conn, check, rest)
        total = estimates[table]
        batches = batcher.batches_of_table(_table_identifier(table), start)
        if is_sample and maximum is not None and total > maximum:
            sample = sql.SQL(_SQL.sample_ids).format(table=_table_identifier(table))
            batches = batcher.batches_of_ids(
                _fetch_ids_by_query(conn, sample, percent=100 * maximum / total)
            )
            total = maximum
        with watch(table, total) as show_progress:
            for batch in batches:
                result.add_violations(batcher.check_batch(batch))
                result.judged[table] += len(batch.ids)
                show_progress(result.judged[table])
    if since is not None:
        batcher = _BatchVerifier(conn, verify_deliveries, rest)
        older_ids = _fetch_ids_by_query(
            conn, sql.SQL(_SQL.list_older_changed_deliveries), since=since, after=start
        )
        for batch in batcher.batches_of_ids(older_ids):
            result.add_violations(batcher.check_batch(batch))
            result.judged["deliveries"] += len(batch.ids)
    result.add_violations(verify_global_rules(conn))
    return result


class _BatchVerifier:
    """Runs checks in batches, sized so that each takes about ``_TARGET_BATCH_SECONDS``."""

    def __init__(
        self,
        conn: Connection[Any],
        check: _BatchCheckFunction,
        after_batch: Callable[[float], object],
    ) -> None:
        self._conn = conn
        self._check = check
        self._after_batch = after_batch
        self._batch_size = 100

    def batches_of_table(self, table: sql.Identifier, after: UUID) -> Iterator[IdBatch]:
        """Yield batches of all ids above ``after``. The last batch has no upper bound."""
        query = sql.SQL(_SQL.list_next_ids).format(table=table)
        while after != _MAX_UUID:
            maximum = self._batch_size
            ids = _fetch_ids_by_query(self._conn, query, after=after, maximum=maximum)
            last = ids[-1] if len(ids) == maximum else _MAX_UUID
            yield IdBatch(after, last, ids, is_whole=True)
            after = last

    def batches_of_ids(self, ids: Sequence[UUID]) -> Iterator[IdBatch]:
        """Yield batches of the given ids."""
        offset = 0
        while batch := ids[offset : offset + self._batch_size]:
            yield IdBatch(UUID(int=batch[0].int - 1), batch[-1], batch, is_whole=False)
            offset += len(batch)

    def check_batch(self, batch: IdBatch) -> list[RuleViolation]:
        """Check a batch, splitting it in half if the statement times out."""
        started_at = time.monotonic()
        try:
            faults = self._check(self._conn, batch)
        except psycopg.errors.QueryCanceled:
            middle = len(batch.ids) // 2
            self._batch_size = middle
            if middle == 0:
                raise
            middle_id = batch.ids[middle - 1]
            first = batch._replace(last=middle_id, ids=batch.ids[:middle])
            second = batch._replace(after=middle_id, ids=batch.ids[middle:])
            return self.check_batch(first) + self.check_batch(second)
        seconds = time.monotonic() - started_at
        if len(batch.ids) >= self._batch_size:
            ideal_size = self._batch_size * min(2.0, _TARGET_BATCH_SECONDS / max(seconds, 1e-6))
            self._batch_size = max(1, min(_MAX_BATCH_SIZE, int(ideal_size)))
        self._after_batch(seconds)
        return faults


def _estimate_row_count(conn: Connection[Any], table: str, after: UUID) -> int:
    """Estimate the number of rows above an id."""
    text = _SQL.estimate_row_count if after == _MIN_UUID else _SQL.estimate_row_count_after_id
    query = sql.SQL(text).format(table=_table_identifier(table), after=sql.Literal(after))
    (plan,) = fetch_column(conn, query)
    return int(plan[0]["Plan"]["Plan Rows"])


def _fetch_ids_by_query(
    conn: Connection[Any], query: sql.SQL | sql.Composed, **params: object
) -> list[UUID]:
    with conn.cursor(row_factory=scalar_row, binary=True) as cur:
        return cur.execute(query, params).fetchall()


def _table_identifier(table: str) -> sql.Identifier:
    return sql.Identifier(f"webhook_{table}")

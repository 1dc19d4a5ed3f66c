"""Maintains the rollups, counting each trail row exactly once, soon after it commits.

Each row records its transaction in ``written_in`` (its ``xmin`` would differ inside a savepoint).
The invariant of ``webhook_rollup_progress`` is that exactly the transactions below ``upto`` and not
in ``pending`` have been counted.

A run is one statement, so it has one snapshot and writes rollups and progress atomically. It counts
the rows of transactions in ``[upto, stop)`` or in ``pending``. It then sets ``upto`` to the lower
of ``stop`` and the snapshot's xmax, and ``pending`` to the transactions in progress below that.
Nothing is missed, because all other transactions below ``upto`` had ended and were visible. Nothing
is counted twice, because later runs only read transactions that this one did not. The snapshot must
be newer than the previous run's commit, so the lock is a separate statement.

Clocks play no part: a row that commits an hour late is still added to its own minute, and an open
transaction delays nothing else. A row's contribution depends only on itself and its predecessor,
which is immutable and committed first, so it does not matter which run counts it.

Call ``roll_up``, ``fold`` and the sums in the READ COMMITTED transaction of ``take_rollup``.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import cache
from itertools import pairwise
from typing import Any, Final
from uuid import UUID

from psycopg import Connection, sql
from psycopg.rows import class_row

from fencepost.deliveries.timeline import RULES
from fencepost.stats import figures
from fencepost.stats.figures import BY_KIND, BY_WAIT, DAY, LENGTHS, MINUTE, WIDTH, Measure, floor
from fencepost.stats.histograms import LAST, LOG_GAMMA, MIN_MS
from fencepost.store.lists import fetch_one, fetch_value
from fencepost.store.queries import load

_SQL = load("statistics/rollups.sql")

EVERYTHING: Final = UUID(int=0)
"""The subscription id under which the totals of all subscriptions are stored."""

MINUTES_KEPT: Final = timedelta(hours=25)
"""Older minutes are folded into hours.

A busy subscription's minute has about 80 cells (0.8 kB). That makes 1.2 MB for the minutes, 1.5 MB
for 30 days of hours, and a sixth of that for days and weeks.
"""

TYPES_BATCH = 100_000
FOLD_BATCH: Final = 2_000

_ENDLESS: Final = 2**63 - 1


@dataclass(frozen=True, slots=True)
class Progress:
    """How much of the trail has been counted.

    Attributes:
        newest: the current snapshot's xmax.
        begun_at: older rows are not counted.
        noted_in: the transaction that wrote this record.
        fold_before: the cutoff for folding minutes into hours, if any are due.
        whole_day: the next complete day to sum, if any.
        has_whole_half: a half hour is complete and has not been summed.
        is_restored: this record was restored from a cluster with higher transaction ids.
    """

    upto: int
    pending: list[int]
    newest: int
    begun_at: datetime
    ran_at: datetime
    noted_in: int
    fold_before: datetime | None
    whole_day: datetime | None
    has_whole_half: bool = False
    is_restored: bool = False


@dataclass(frozen=True, slots=True)
class Rolled:
    """The number of trail rows that a run counted, and whether none are left to count."""

    rows: int
    is_caught_up: bool


def read_idle_time(conn: Connection[Any]) -> timedelta:
    """Return the time since any worker's last run."""
    idle = fetch_value(conn, _SQL.read_idle_time)
    return timedelta.max if idle is None else idle


def take_rollup(conn: Connection[Any]) -> bool:
    """Take the rollup lock for this transaction. Return False if another worker holds it."""
    return bool(fetch_value(conn, _SQL.take_rollup))


def read_progress(conn: Connection[Any]) -> Progress:
    """Return how much of the trail has been counted."""
    params = {"kept": MINUTES_KEPT, "everything": EVERYTHING}
    progress = fetch_one(
        conn, Progress, _SQL.read_progress.format(is_restored=_SQL.is_restored), params
    )
    if progress is None:
        raise LookupError("webhook_rollup_progress is empty")
    return progress


def roll_up(conn: Connection[Any], *, transactions: int) -> Rolled:
    """Count the rows committed since the last run, from at most ``transactions`` transactions.

    Also record the types of newly published events.
    """
    at = read_progress(conn)
    # Planner statistics are stale during a backlog, and a plan made for an empty trail would scan
    # the whole table.
    conn.execute(_SQL.pin_plan)
    conn.execute(_SQL.note_types, {"batch": TYPES_BATCH}, prepare=False)
    stop = _ENDLESS if at.is_restored else at.upto + transactions
    params = {"upto": at.upto, "stop": stop, "pending": at.pending, "begun_at": at.begun_at}
    with conn.cursor(row_factory=class_row(Rolled)) as cur:
        result = cur.execute(_composed("roll_up"), params, prepare=False).fetchone()
    if result is None:
        raise LookupError("webhook_rollup_progress is empty")
    if at.is_restored:
        conn.execute(
            _SQL.restart_after_restore, params | {"ran_at": at.ran_at, "noted_in": at.noted_in}
        )
        return Rolled(result.rows, is_caught_up=False)
    return result


def fold(conn: Connection[Any], *, before: datetime, keep: timedelta) -> bool:
    """Fold a batch of minutes into hours and expire hours after ``keep``. Return True when done."""
    params = {"before": before, "batch": FOLD_BATCH}
    folded = fetch_value(conn, _composed("fold_minutes"), params) or 0
    if folded == FOLD_BATCH:
        return False
    conn.execute(_composed("forget_hours"), {"before": before - keep})
    conn.execute(_SQL.note_folded, {"upto": before})
    return True


def sum_up(conn: Connection[Any], day: datetime) -> None:
    """Write the sums of a day, and of each longer period that ends with it."""
    until = day + DAY
    for part, length in pairwise(LENGTHS):
        if floor(until, length) == until:
            params = {"part": part // MINUTE, "length": length // MINUTE, "of_each": True}
            conn.execute(_composed("sum_up"), {**params, "since": until - length, "until": until})
    conn.execute(_SQL.note_summed, {"upto": until})


def sum_halves(conn: Connection[Any]) -> None:
    """Sum the ``EVERYTHING`` rollups by half hour, so that a day is 48 rows, not 1,440."""
    ((since, until),) = conn.execute(_composed("take_halves"))
    params = {"part": 1, "length": figures.HALF_HOUR // MINUTE, "of_each": False}
    conn.execute(_composed("sum_up"), {**params, "since": since, "until": until})


@cache
def _composed(name: str) -> sql.Composed:
    """Fill the segment rules, cell numbers and bucket bounds into a statement."""
    rules = sql.SQL(", ").join(
        sql.SQL("({}, {}, {})").format(
            sql.Literal(str(rule.state)), sql.Literal(str(rule.part)), int(BY_KIND[rule.kind])
        )
        for rule in RULES
    )
    parts = {
        "rules": rules,
        **{kind.name.lower(): int(measure) for kind, measure in BY_KIND.items()},
        "waits": _case(BY_WAIT.items(), Measure.WAITING),
        "reasons": _case(figures.REASONS.items(), figures.OTHER_REASON),
        "total": int(Measure.TOTAL),
        "width": WIDTH,
        "cell": sql.SQL(_SQL.cell).format(
            width=WIDTH, last=LAST, log_gamma=LOG_GAMMA, smallest=MIN_MS / 1000
        ),
        "everything": EVERYTHING,
        "lengths": [length // MINUTE for length in LENGTHS],
        "rows": sql.SQL(_SQL.rows).format(columns=sql.SQL("r.*")),
        "add": sql.SQL(_SQL.add),
    }
    return sql.SQL(dict(_SQL)[name]).format(**parts)


def _case(numbers: Iterable[tuple[str, int]], otherwise: int) -> sql.Composed:
    """Build the branches of a ``CASE`` expression."""
    branch = sql.SQL("WHEN {} THEN {}")
    branches = [branch.format(sql.Literal(str(text)), int(number)) for text, number in numbers]
    return sql.SQL("{} ELSE {}").format(sql.SQL(" ").join(branches), int(otherwise))

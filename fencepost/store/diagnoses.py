"""Reads the health of subscriptions, and records why workers give deliveries back."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from datetime import timedelta
from functools import cache
from typing import Any, Final, LiteralString, NamedTuple, cast
from uuid import UUID

from psycopg import Connection, sql
from psycopg.rows import namedtuple_row

from fencepost.deliveries.reasons import reason_of
from fencepost.health import diagnosis
from fencepost.health.diagnosis import Diagnosis, Health, Minute, Problem, Signs, Survey
from fencepost.stats.figures import MINUTE, OURS
from fencepost.store.each import merge_by_key
from fencepost.store.lists import fetch_column, fetch_one, fetch_value
from fencepost.store.queries import load, texts, uuids
from fencepost.store.refused import write_batch

_SQL = load("diagnoses.sql")

NOTE_EVERY: Final = timedelta(seconds=5)
"""How often a worker notes one reason for one subscription."""

MOST_EXAMINED: Final = 5_000
"""Pages and metrics examine this many suspects, and estimate the rest."""

_BATCH: Final = 1_000
_PARAMS: Final[dict[str, Any]] = {
    "period": diagnosis.RECOVERY + diagnosis.RECENT + MINUTE,
    "late": diagnosis.LATE,
    "fresh": 3 * NOTE_EVERY,
    "newest": 10,  # deliveries searched for the last failure, and for the last success
    "most": 1_000,  # rows of the outbox, and rows that are set aside
}


class Released(NamedTuple):
    """A delivery that a worker gave back."""

    delivery_id: UUID
    reason: str
    message: str | None


class Totals(NamedTuple):
    """The number of subscriptions, of paused ones, and of those whose tenant is paused."""

    total: int
    paused: int
    tenant_paused: int


def read_diagnoses(conn: Connection[Any], subs: Collection[UUID]) -> Mapping[UUID, Diagnosis]:
    """Return the health of each of these subscriptions, except removed ones."""
    ids, found = list(subs), dict[UUID, Diagnosis]()
    for first in range(0, len(ids), _BATCH):
        found |= _read_batch(conn, ids[first : first + _BATCH])
    return found


def read_of_tenants(conn: Connection[Any], tenants: Collection[str]) -> Mapping[UUID, Diagnosis]:
    """Return the health of every subscription of these tenants."""
    return read_diagnoses(conn, _list_of_tenants(conn, tenants))


def merge_diagnoses(parts: Sequence[Mapping[UUID, Diagnosis]]) -> Mapping[UUID, Diagnosis]:
    """Merge what several nodes found."""
    return merge_by_key(Diagnosis.merged, parts)


def read_survey(
    conn: Connection[Any], *, tenant: str | None = None, most: int | None = MOST_EXAMINED
) -> Survey:
    """Find the unhealthy subscriptions, or a tenant's. A bound request must name its tenant."""
    if tenant is None:
        suspects = fetch_column(conn, _composed(_SQL.list_suspects), _PARAMS)
    else:
        suspects = _list_of_tenants(conn, [tenant])
    examined = suspects[:most]
    found = {
        id_: each
        for id_, each in read_diagnoses(conn, examined).items()
        if each.health not in {Health.HEALTHY, Health.PAUSED}
    }
    estimates = Counter[str]()
    if others := len(suspects) - len(examined):
        sample = examined[-_BATCH:]
        counts = diagnosis.count_words(found[id_] for id_ in sample if id_ in found)
        estimates.update({word: round(n * others / len(sample)) for word, n in counts.items()})
    return Survey(found, estimates)


def merge_surveys(parts: Sequence[Survey]) -> Survey:
    """Merge the surveys of several nodes."""
    estimates = sum((part.estimates for part in parts), Counter[str]())
    return Survey(merge_diagnoses([part.found for part in parts]), estimates)


def update_survey(owner: Connection[Any], survey: Survey) -> Survey:
    """Apply the pauses, removals and names that the surveyed nodes' copies may still lack."""
    names = dict(owner.execute(_SQL.name_active, {"subs": uuids(survey.found)}).fetchall())
    found = {
        id_: replace(one, name=names[id_]) for id_, one in survey.found.items() if id_ in names
    }
    return replace(survey, found=found)


def lacks_edits(conn: Connection[Any]) -> bool:
    """Return whether this node holds work back until edits reach it."""
    return bool(fetch_value(conn, _SQL.lacks_edits))


def count_subscriptions(conn: Connection[Any]) -> Totals:
    """Count the subscriptions that were not removed."""
    return cast("Totals", fetch_one(conn, Totals, _SQL.count_subscriptions))


def note_releases(conn: Connection[Any], releases: Sequence[Released]) -> None:
    """Record why these deliveries were given back. Pass one for each subscription and reason."""

    def write(some: Sequence[Released]) -> Sequence[Released]:
        params = {
            "ids": uuids(each.delivery_id for each in some),
            "reasons": texts(each.reason for each in some),
            "messages": texts(each.message for each in some),
        }
        conn.execute(_SQL.note_releases, _PARAMS | params)
        return some

    # A refused note is dropped: the next release brings another.
    write_batch(conn, releases, write)


def forget_signs(conn: Connection[Any]) -> None:
    """Delete the releases and recoveries that are over."""
    conn.execute(_SQL.forget_signs, _PARAMS)


def _list_of_tenants(conn: Connection[Any], tenants: Collection[str]) -> list[UUID]:
    return fetch_column(conn, _SQL.list_of_tenants, {"tenants": list(tenants)})


def _read_batch(conn: Connection[Any], ids: Sequence[UUID]) -> dict[UUID, Diagnosis]:
    params = _PARAMS | {"subs": uuids(ids)}
    waits: defaultdict[UUID, list[Problem]] = defaultdict(list)
    for id_, code, *about in conn.execute(_composed(_SQL.read_waits), params).fetchall():
        waits[id_].append(Problem(reason_of(code), *about))
    with conn.cursor(row_factory=namedtuple_row) as cur:
        rows: Sequence[Any] = cur.execute(_composed(_SQL.read_signs), params).fetchall()
    signs = {row.id: (_signs(row, waits[row.id]), row.is_confined) for row in rows}
    if len(signs) < len(ids):
        for id_, tenant, since, is_confined in conn.execute(_composed(_SQL.read_absent), params):
            behind = Problem(reason_of("node_behind"), since)
            signs[id_] = Signs(since, str(id_), tenant, waits=[behind]), is_confined
    return {
        id_: diagnosis.diagnose(each).for_customer() if is_confined else diagnosis.diagnose(each)
        for id_, (each, is_confined) in signs.items()
    }


def _signs(row: Any, waits: Sequence[Problem]) -> Signs:  # noqa: ANN401 - a row of read_signs
    minutes = map(Minute, row.starts, row.failed, row.delivered, row.dead) if row.starts else ()
    return Signs(
        now=row.now,
        name=row.name,
        tenant=row.tenant,
        pause=row.pause and Problem(reason_of(row.pause), row.paused_at),
        minutes=list(minutes),
        failing_since=row.failing_since,
        recovered_at=row.recovered_at,
        succeeded_at=row.succeeded_at,
        failure=row.error and Problem(reason_of(row.error), row.failed_at, None, row.failure_id),
        is_overtaken=bool(row.is_overtaken),
        is_dead=bool(row.is_dead),
        is_own=bool(row.is_own),
        is_retrying=bool(row.is_retrying),
        waits=waits,
    )


@cache
def _composed(statement: LiteralString) -> sql.Composed:
    stuck, failed = sql.SQL(_SQL.stuck), sql.SQL(_SQL.failed)
    return sql.SQL(statement).format(stuck=stuck, failed=failed, ours=OURS)

"""Reads the health of subscriptions, and records why workers give deliveries back."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import cache
from typing import Any, Final, LiteralString, NamedTuple, cast
from uuid import UUID

from psycopg import Connection, sql

from fencepost.deliveries.reasons import REASONS, Source, Whose, reason_of
from fencepost.health import diagnosis
from fencepost.health.diagnosis import Diagnosis, Problem, Signs, Survey, Trouble
from fencepost.health.incidents import RECENT, RECOVERY, Health
from fencepost.store.each_node import merge_by_key
from fencepost.store.lists import fetch_column, fetch_one, fetch_value
from fencepost.store.queries import load, texts, uuids
from fencepost.store.sending.refused_rows import write_batch

_SQL = load("health/diagnoses.sql")

NOTE_EVERY: Final = timedelta(seconds=5)
"""The interval at which a worker records the same release reason for the same subscription."""

MAX_EXAMINED: Final = 5_000
"""Pages and metrics examine this many subscriptions with delays, and estimate the rest."""

MAX_NAMED: Final = 500
"""Pages and metrics name this many subscriptions with incidents per health, and count the rest."""

_BATCH: Final = 1_000
_ANY_TIME: Final = datetime.fromtimestamp(0, UTC)  # a placeholder: the time matters only for waits
_PARAMS: Final[dict[str, Any]] = {
    "recent": RECENT,
    "lost_for": RECOVERY,
    "losses": [
        code
        for code, reason in REASONS.items()
        if reason.source is Source.FAILURE and reason.whose is not Whose.RECEIVER
    ],
    "late": diagnosis.LATE,
    "fresh": 3 * NOTE_EVERY,
    "newest": 10,  # how many of a subscription's recent dead letters to examine
    "maximum": 1_000,  # how many outbox rows, and how many set-aside rows, to examine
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


def read_diagnoses(
    conn: Connection[Any], subs: Collection[UUID], *, may_wait: bool = True
) -> Mapping[UUID, Diagnosis]:
    """Return the health of each of these subscriptions, except removed ones.

    Pass ``may_wait=False`` to skip the slow search for waiting deliveries, if a survey has shown
    that these subscriptions have none.
    """
    ids = list(subs)
    found = dict[UUID, Diagnosis]()
    for first in range(0, len(ids), _BATCH):
        found |= _read_batch(conn, ids[first : first + _BATCH], may_wait=may_wait)
    return found


def read_of_tenants(conn: Connection[Any], tenants: Collection[str]) -> Mapping[UUID, Diagnosis]:
    """Return the health of every subscription of these tenants."""
    return read_diagnoses(conn, _list_of_tenants(conn, tenants))


def merge_diagnoses(parts: Sequence[Mapping[UUID, Diagnosis]]) -> Mapping[UUID, Diagnosis]:
    """Merge what several nodes found."""
    return merge_by_key(Diagnosis.merged, parts)


def read_survey(
    conn: Connection[Any],
    *,
    tenant: str | None = None,
    sub: UUID | None = None,
    maximum: int | None = MAX_EXAMINED,
) -> Survey:
    """Find the unhealthy subscriptions. A request bound to a tenant must pass ``tenant``."""
    if tenant is not None:
        own = [id_ for id_ in _list_of_tenants(conn, [tenant]) if sub in {None, id_}]
        return Survey(_unhealthy(read_diagnoses(conn, own)))
    if sub is not None:
        return Survey(_unhealthy(read_diagnoses(conn, [sub])))
    suspects = fetch_column(conn, _composed(_SQL.list_suspects), _PARAMS)
    examined = suspects[:maximum]
    troubled = _read_troubled(conn, suspects, named=maximum and MAX_NAMED)
    found = {**troubled.found, **_unhealthy(read_diagnoses(conn, examined))}
    estimates = troubled.estimates
    if others := len(suspects) - len(examined):
        sample = examined[-_BATCH:]
        counts = diagnosis.count_words(found[id_] for id_ in sample if id_ in found)
        estimates.update({word: round(n * others / len(sample)) for word, n in counts.items()})
    return Survey(found, estimates)


def _unhealthy(found: Mapping[UUID, Diagnosis]) -> dict[UUID, Diagnosis]:
    calm = {Health.HEALTHY, Health.PAUSED}
    return {id_: each for id_, each in found.items() if each.health not in calm}


def _read_troubled(conn: Connection[Any], suspects: Sequence[UUID], *, named: int | None) -> Survey:
    """Diagnose the subscriptions with an incident that are not ``suspects``, from the incident."""
    params = {"suspects": uuids(suspects), "named": named}
    found = {}
    counted = Counter[str]()
    for others, id_, name, tenant, *trouble in conn.execute(
        _composed(_SQL.read_troubled), params, binary=True
    ):
        one = diagnosis.diagnose(Signs(_ANY_TIME, name, tenant, trouble=Trouble(*trouble)))
        if others:
            counted.update(dict.fromkeys(diagnosis.count_words([one]), others))
        else:
            found[id_] = one
    return Survey(found, counted)


def merge_surveys(parts: Sequence[Survey]) -> Survey:
    """Merge the surveys of several nodes."""
    estimates = sum((part.estimates for part in parts), Counter[str]())
    return Survey(merge_diagnoses([part.found for part in parts]), estimates)


def update_survey(owner: Connection[Any], survey: Survey) -> Survey:
    """Apply the owner's pauses, removals and names to a survey, as other nodes may lag behind."""
    names = dict(owner.execute(_SQL.name_active, {"subs": uuids(survey.found)}).fetchall())
    found = {
        id_: replace(one, name=names[id_]) for id_, one in survey.found.items() if id_ in names
    }
    return replace(survey, found=found)


def lacks_edits(conn: Connection[Any]) -> bool:
    """Return whether this node is holding deliveries until an edit is replicated to it."""
    return bool(fetch_value(conn, _SQL.lacks_edits))


def count_subscriptions(conn: Connection[Any]) -> Totals:
    """Count the subscriptions that were not removed."""
    return cast("Totals", fetch_one(conn, Totals, _SQL.count_subscriptions))


def note_releases(conn: Connection[Any], releases: Sequence[Released]) -> None:
    """Record why deliveries were released. Pass at most one per subscription and reason."""

    def write(some: Sequence[Released]) -> Sequence[Released]:
        params = {
            "ids": uuids(each.delivery_id for each in some),
            "reasons": texts(each.reason for each in some),
            "messages": texts(each.message for each in some),
        }
        conn.execute(_SQL.note_releases, _PARAMS | params)
        return some

    # Ignore rows that the database refuses: the next release records the reason again.
    write_batch(conn, releases, write)


def forget_releases(conn: Connection[Any]) -> None:
    """Delete the recorded release reasons that no longer apply."""
    conn.execute(_SQL.forget_releases, _PARAMS)


def _list_of_tenants(conn: Connection[Any], tenants: Collection[str]) -> list[UUID]:
    return fetch_column(conn, _SQL.list_of_tenants, {"tenants": list(tenants)})


def _read_waits(conn: Connection[Any], params: Mapping[str, Any]) -> dict[UUID, list[Problem]]:
    waits = defaultdict(list)
    for id_, code, *about in conn.execute(_composed(_SQL.read_waits), params).fetchall():
        waits[id_].append(Problem(reason_of(code), *about))
    return waits


def _read_batch(
    conn: Connection[Any], ids: Sequence[UUID], *, may_wait: bool
) -> dict[UUID, Diagnosis]:
    params = _PARAMS | {"subs": uuids(ids)}
    waits = _read_waits(conn, params) if may_wait else {}
    ((now, is_confined),) = conn.execute(_SQL.read_context)
    signs = {}
    rows = conn.execute(_composed(_SQL.read_signs), params | {"waiting": uuids(waits)}).fetchall()
    for id_, name, tenant, pause, paused_at, has_delivered, *trouble in rows:
        signs[id_] = Signs(
            now,
            name,
            tenant,
            pause=Problem(reason_of(pause), paused_at) if pause else None,
            trouble=Trouble(*trouble) if trouble[0] else None,
            waits=waits.get(id_, ()),
            has_delivered=has_delivered,
        )
    if len(signs) < len(ids) and fetch_value(conn, _SQL.has_absent):
        for id_, tenant, since in conn.execute(_composed(_SQL.read_absent), params):
            behind = Problem(reason_of("node_behind"), since)
            signs[id_] = Signs(now, str(id_), tenant, waits=[behind])
    found = {id_: diagnosis.diagnose(each) for id_, each in signs.items()}
    if is_confined:
        return {id_: each.for_customer() for id_, each in found.items()}
    return found


@cache
def _composed(statement: LiteralString) -> sql.Composed:
    is_troubled = sql.SQL(_SQL.is_troubled)
    return sql.SQL(statement).format(
        troubled=sql.SQL(_SQL.troubled).format(is_troubled=is_troubled),
        stuck=sql.SQL(_SQL.stuck),
        trouble=sql.SQL(_SQL.trouble),
        is_troubled=is_troubled,
    )

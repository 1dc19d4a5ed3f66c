"""Reads incidents. ``tracking`` writes them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, fields, replace
from datetime import datetime
from typing import Any, Final, Literal, cast
from uuid import UUID

from psycopg import Connection, sql
from psycopg.rows import kwargs_row

from fencepost.deliveries.filters import DeliveryFilter, Page, Position
from fencepost.deliveries.states import HELD, WAITING
from fencepost.errors import NotFoundError
from fencepost.health.incidents import Incident, Minute, Step
from fencepost.health.story import MAX_COUNTED, Account, Failure, parts_of
from fencepost.store.lists import fetch_all, fetch_column, fetch_one, fetch_page, where
from fencepost.store.queries import load

_SQL = load("health/incidents.sql")

COLUMNS: Final = tuple(each.name for each in fields(Incident) if each.name != "steps")
_COLUMNS: Final = sql.SQL(", ").join(map(sql.Identifier, COLUMNS))
_MAX_REPLAYS: Final = 20


@dataclass(frozen=True, slots=True, kw_only=True)
class IncidentFilter:
    """Which incidents to list. The times apply to the first failure.

    ``only="stalled"`` selects unsettled incidents whose subscription is paused or has recovered.
    """

    sub: UUID | None = None
    tenant: str | None = None
    since: datetime | None = None
    until: datetime | None = None
    only: Literal["unsettled", "stalled"] | None = None


def fetch_incidents(
    conn: Connection[Any], query: sql.Composed, params: Mapping[str, Any]
) -> list[Incident]:
    """Run a query that returns ``COLUMNS``."""
    with conn.cursor(row_factory=kwargs_row(_incident), binary=True) as cur:
        return cur.execute(query, params).fetchall()


def _incident(*, minutes: Sequence[Sequence[int]], **columns: Any) -> Incident:  # noqa: ANN401 - a row
    return Incident(minutes=[Minute(*minute) for minute in minutes], **columns)


def get_incident(conn: Connection[Any], id_: UUID) -> Incident:
    """Return an incident, or raise NotFoundError."""
    query = sql.SQL(_SQL.get_incident).format(columns=_COLUMNS)
    for incident in fetch_incidents(conn, query, {"id": id_}):
        return incident
    raise NotFoundError(f"There is no incident {id_}.")


def list_incidents(
    conn: Connection[Any],
    scope: IncidentFilter,
    *,
    limit: int,
    after: Position | None = None,
    before: Position | None = None,
) -> Page[Incident]:
    """List incidents, newest first."""
    params = asdict(scope)
    only = params.pop("only") or "everything"
    names = [only, *(name for name, value in params.items() if value is not None)]
    conditions = sql.SQL(" AND ").join(sql.SQL(getattr(_SQL, name)) for name in names)
    return fetch_page(
        conn,
        sql.SQL(_SQL.list_incidents),
        params,
        row_factory=kwargs_row(_incident),
        position=lambda incident: Position(incident.id),
        limit=limit,
        after=after,
        before=before,
        parts={"columns": _COLUMNS, "conditions": conditions},
    )


def read_steps(conn: Connection[Any], id_: UUID) -> list[Step]:
    """Return an incident's history, oldest first."""
    return fetch_all(conn, Step, _SQL.read_steps, {"id": id_})


def read_account(conn: Connection[Any], id_: UUID) -> Account:
    """Count an incident's deliveries by outcome, with the filters that its delivery lists use."""
    parts = parts_of(id_)
    waiting = parts.pop("waiting")
    parts["queued"] = replace(waiting, state=tuple(WAITING))  # split up, to use both indexes
    parts["held"] = replace(waiting, state=tuple(HELD))
    counts = {
        name: sql.SQL(_SQL.count).format(conditions=where(scope)[0])
        for name, scope in parts.items()
    }
    params = where(DeliveryFilter(incident=id_))[1] | {"maximum": MAX_COUNTED + 1}
    query = sql.SQL(_SQL.read_account).format(**counts)
    return cast("Account", fetch_one(conn, Account, query, params))


def read_failure(conn: Connection[Any], delivery_id: UUID, seq: int) -> Failure | None:
    """Return a FAILED row of the trail, or None if retention has deleted it."""
    return fetch_one(conn, Failure, _SQL.read_failure, {"delivery_id": delivery_id, "seq": seq})


def list_replays(conn: Connection[Any], incident: Incident) -> list[UUID]:
    """List the latest bulk replays of an incident's subscription, started before it was settled."""
    params = {
        "sub": incident.subscription_id,
        "since": incident.began_at,
        "until": incident.settled_at,
        "limit": _MAX_REPLAYS,
    }
    return fetch_column(conn, _SQL.list_replays, params)

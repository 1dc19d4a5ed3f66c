"""Reads incidents. ``tracking`` writes them."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, fields
from datetime import datetime
from typing import Any, Final, Literal
from uuid import UUID

from psycopg import Connection, sql
from psycopg.rows import kwargs_row

from fencepost.deliveries.pagination import KeysetPosition, Page
from fencepost.deliveries.probes import PROBE_INTERVAL
from fencepost.errors import NotFoundError
from fencepost.health.incidents import Incident, IncidentHistoryStep, MinuteOutcomeCounts
from fencepost.health.story import TrailFailure
from fencepost.models import MAX_ROWS_COUNTED
from fencepost.store.lists import fetch_page
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_all, fetch_column, fetch_one, fetch_value

INCIDENT_COLUMN_NAMES: Final = tuple(each.name for each in fields(Incident) if each.init)
_SQL = load_named_statements(
    "health/incidents.sql", columns=", ".join(f'"{name}"' for name in INCIDENT_COLUMN_NAMES)
)
_CONDITION_BY_FILTER = {
    "everything": _SQL.no_condition,
    "unsettled": _SQL.is_unsettled,
    "settled": _SQL.is_settled,
    "stalled": _SQL.is_stalled,
    "sub": _SQL.subscription_condition,
    "tenant": _SQL.tenant_condition,
    "since": _SQL.since_condition,
    "until": _SQL.until_condition,
    "lasted_to": _SQL.lasted_to_condition,
}

_MAX_LISTED_REPLAYS: Final = 20


@dataclass(frozen=True, slots=True, kw_only=True)
class IncidentFilter:
    """Which incidents to list. ``since`` and ``until`` apply to the first failure.

    ``only="stalled"`` selects unsettled incidents whose subscription is paused or has recovered.
    """

    sub: UUID | None = None
    tenant: str | None = None
    since: datetime | None = None
    until: datetime | None = None
    lasted_to: datetime | None = None  # its trouble was not over by then
    only: Literal["unsettled", "settled", "stalled"] | None = None


def fetch_incidents_by_query(
    conn: Connection[Any], query: str, params: Mapping[str, Any]
) -> list[Incident]:
    """Run a query that selects every column of an incident, and return the incidents."""
    return fetch_all(conn, incident_from_row, query, params, binary=True)


def incident_from_row(*, minutes: Sequence[Sequence[int]], **columns: Any) -> Incident:  # noqa: ANN401 - a row
    """Return the incident that a row's columns describe."""
    return Incident(minutes=[MinuteOutcomeCounts(*minute) for minute in minutes], **columns)


def get_incident(conn: Connection[Any], id_: UUID) -> Incident:
    """Return an incident, or raise NotFoundError."""
    if found := fetch_incidents_by_query(conn, _SQL.get_incident, {"id": id_}):
        return found[0]
    raise NotFoundError(f"There is no incident {id_}.")


def list_incidents(
    conn: Connection[Any],
    scope: IncidentFilter,
    *,
    limit: int,
    after: KeysetPosition | None = None,
    before: KeysetPosition | None = None,
) -> Page[Incident]:
    """List incidents, newest first."""
    params = asdict(scope)
    only = params.pop("only") or "everything"
    names = [only, *(name for name, value in params.items() if value is not None)]
    conditions = sql.SQL(" AND ").join(sql.SQL(_CONDITION_BY_FILTER[name]) for name in names)
    return fetch_page(
        conn,
        sql.SQL(_SQL.list_incidents),
        params,
        row_factory=kwargs_row(incident_from_row),
        position=lambda incident: KeysetPosition(incident.id),
        limit=limit,
        after=after,
        before=before,
        parts={"conditions": conditions},
    )


def count_open(conn: Connection[Any]) -> int:
    """Count the incidents that have neither recovered nor closed, up to a limit."""
    return fetch_value(conn, _SQL.count_open, {"maximum": MAX_ROWS_COUNTED + 1}) or 0


def read_incident_history(conn: Connection[Any], id_: UUID) -> list[IncidentHistoryStep]:
    """Return an incident's history, oldest first."""
    return fetch_all(conn, IncidentHistoryStep, _SQL.read_incident_history, {"id": id_})


def find_newer_open_incident(conn: Connection[Any], incident: Incident) -> UUID | None:
    """Return the id of a later incident of the same subscription that has not recovered."""
    params = {"sub": incident.subscription_id, "id": incident.id}
    return fetch_value(conn, _SQL.find_newer_open_incident, params)


def read_next_request(conn: Connection[Any], incident: Incident) -> tuple[bool, datetime | None]:
    """Return whether this incident's endpoint is down, and when its next request is due."""
    params = {"id": incident.id, "sub": incident.subscription_id, "interval": PROBE_INTERVAL}
    return conn.execute(_SQL.read_next_request, params).fetchone() or (False, None)


def read_failed_attempt(conn: Connection[Any], delivery_id: UUID, seq: int) -> TrailFailure | None:
    """Return a FAILED row of the trail, or None if retention has deleted it."""
    return fetch_one(
        conn, TrailFailure, _SQL.read_failed_attempt, {"delivery_id": delivery_id, "seq": seq}
    )


def list_related_bulk_replay_ids(conn: Connection[Any], incident: Incident) -> list[UUID]:
    """List the latest bulk replays of an incident's subscription, started before it was settled."""
    params = {
        "sub": incident.subscription_id,
        "since": incident.began_at,
        "until": incident.settled_at,
        "limit": _MAX_LISTED_REPLAYS,
    }
    return fetch_column(conn, _SQL.list_related_bulk_replay_ids, params)

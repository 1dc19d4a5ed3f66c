"""Reads accounts in brief, for lists, and by event type and cause."""

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from fencepost.health.account import MAX_COUNTED, Account
from fencepost.health.account_summaries import Lack, Tally
from fencepost.health.incidents import Incident
from fencepost.store.health import account_conditions as conditions
from fencepost.store.health import accounts
from fencepost.store.history.deliveries import count_many_in_time
from fencepost.store.queries import encode_uuid_array, load_named_statements
from fencepost.store.rows import fetch_all

_SQL = load_named_statements("health/account_summaries.sql")
_ALL_DELIVERIES: Final[dict[str, Any]] = {"until": None, "for_customer": False}
MAX_TALLIES: Final = 5_000


def count_lacks(conn: Connection[Any], incidents: Sequence[Incident]) -> Mapping[UUID, Lack]:
    """Count what the endpoint of each unsettled incident lacks."""
    lacks, _ = count_many_in_time(
        conn,
        lambda cap: _count_lacks(conn, incidents, cap + 1),
        lambda lacks: max(
            (each.missing + each.erased + each.apart for each in lacks.values()), default=0
        ),
    )
    return lacks


def _count_lacks(
    conn: Connection[Any], incidents: Sequence[Incident], maximum: int
) -> Mapping[UUID, Lack]:
    params = _ALL_DELIVERIES | {
        "incidents": encode_uuid_array(each.id for each in incidents),
        "subs": encode_uuid_array(each.subscription_id for each in incidents),
        **conditions.bounds_params(incidents),
        "maximum": maximum,
    }
    query = conditions.count_statement(_SQL.count_missing_deliveries, conditions.LACKING)
    rows = {id_: row for id_, *row in conn.execute(query, params)}
    lacks = {}
    for incident in incidents:
        *counts, was_off = rows[incident.id]
        lack = Lack(*counts)
        if not any(lack):
            lack = lack._replace(is_cut=accounts.awaits_fan_out(conn, incident))
        lacks[incident.id] = _with_passed_by(conn, incident, lack, maximum) if was_off else lack
    return lacks


def _with_passed_by(conn: Connection[Any], incident: Incident, lack: Lack, maximum: int) -> Lack:
    """Add the events that have passed an incident's endpoint by, and can still be sent."""
    sub = incident.subscription_id
    since = accounts.read_trouble_since(conn, incident)
    may_grow = accounts.may_more_have_passed_by(conn, sub)
    periods = accounts.read_off_periods(conn, sub, since, maximum=maximum)
    account = Account(off_periods=periods)
    is_cut = lack.is_cut or may_grow or account.is_lower_bound
    return lack._replace(missing=lack.missing + account.to_fetch, is_cut=is_cut)


def read_tallies(
    conn: Connection[Any], incident: Incident, removed_at: datetime | None
) -> list[Tally]:
    """Return the largest tallies of an incident's account."""
    parts = conditions.parts_of_incident(incident.settled_at, removed_at)
    params = conditions.incident_params(incident) | {
        **_ALL_DELIVERIES,
        **conditions.bounds_params([incident]),
        "subs": encode_uuid_array([incident.subscription_id]),
        "maximum": MAX_COUNTED + 1,
        "limit": MAX_TALLIES,
    }
    return fetch_all(conn, Tally, conditions.count_statement(_SQL.read_tallies, parts), params)

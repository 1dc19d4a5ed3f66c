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
from fencepost.store.queries import encode_uuid_array, load_named_statements
from fencepost.store.rows import fetch_all

_SQL = load_named_statements("health/account_summaries.sql")
_ALL_DELIVERIES: Final[dict[str, Any]] = {"until": None, "for_customer": False}
MAX_COUNTED_IN_LIST: Final = 1_000
MAX_TALLIES: Final = 5_000


def count_lacks(
    conn: Connection[Any], incidents: Sequence[Incident]
) -> tuple[Mapping[UUID, Lack], Mapping[UUID, datetime]]:
    """Count the deliveries that each unsettled incident lacks on this node.

    Also return when the trouble began, for those whose endpoint has ever been off.
    """
    params = _ALL_DELIVERIES | {
        "incidents": encode_uuid_array(each.id for each in incidents),
        "subs": encode_uuid_array(each.subscription_id for each in incidents),
        **conditions.bounds_params(incidents),
        "maximum": MAX_COUNTED_IN_LIST,
    }
    query = conditions.count_statement(_SQL.count_missing_deliveries, conditions.LACKING)
    rows = {id_: row for id_, *row in conn.execute(query, params)}
    lacks = {}
    starts = {}
    for incident in incidents:
        *counts, was_off = rows[incident.id]
        lack = Lack(*counts)
        if not any(lack):
            lack = lack._replace(is_cut=accounts.awaits_fan_out(conn, incident))
        lacks[incident.id] = lack
        if was_off:
            starts[incident.id] = accounts.read_trouble_since(conn, incident)
    return lacks, starts


def count_to_fetch(conn: Connection[Any], sub: UUID, since: datetime) -> Lack:
    """Count the events on this node that have passed an endpoint by, and can still be sent."""
    may_grow = accounts.may_more_have_passed_by(conn, sub)
    periods = accounts.read_off_periods(conn, sub, since, maximum=MAX_COUNTED_IN_LIST)
    account = Account(off_periods=periods)
    return Lack(account.to_fetch, 0, may_grow or account.is_lower_bound)


def read_tallies(
    conn: Connection[Any], incident: Incident, removed_at: datetime | None
) -> list[Tally]:
    """Return the largest tallies of an incident's account on this node."""
    parts = conditions.parts_of_incident(incident.settled_at, removed_at)
    params = conditions.incident_params(incident.id, incident.span) | {
        **_ALL_DELIVERIES,
        **conditions.bounds_params([incident]),
        "subs": encode_uuid_array([incident.subscription_id]),
        "maximum": MAX_COUNTED + 1,
        "limit": MAX_TALLIES,
    }
    return fetch_all(conn, Tally, conditions.count_statement(_SQL.read_tallies, parts), params)

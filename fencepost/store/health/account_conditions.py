"""Builds the conditions of ``accounts.sql``, for an account's counts and the lists behind them."""

from collections.abc import Collection, Mapping
from datetime import datetime
from functools import cache, partial
from typing import Final
from uuid import UUID

from psycopg import sql

from fencepost.deliveries.places import Place
from fencepost.health.incidents import Incident
from fencepost.store.queries import load_named_statements

_SQL = load_named_statements("health/accounts.sql")

HAS_PASSED_BY: Final = sql.SQL(_SQL.has_passed_by)
"""The condition that event ``e`` passed by the subscription in the parameter ``passed_by``."""
LACKING: Final = (_SQL.is_queued, _SQL.is_leased, _SQL.is_dead_letter)
"""The fragments that together select the deliveries that an endpoint lacks."""
HISTORY: Final = (_SQL.has_arrived_late, _SQL.has_arrived_by_replay, _SQL.was_discarded_in_incident)
"""Those that select an incident's finished deliveries."""

_SPAN_COLUMNS: Final = (
    "subscription_id", "oldest_delivery_id", "began_at", "last_failure_at", "resumed_at",
    "recovered_at", "closed_at", "settled_at",
)  # fmt: skip
"""The columns of an incident that select its deliveries."""

_PARTS_BY_PLACE: Final[Mapping[Place | None, tuple[str, ...]]] = {
    None: LACKING + HISTORY,
    Place.ARRIVED: (_SQL.has_arrived_late, _SQL.has_arrived_by_replay),
    Place.WAITING: (_SQL.is_queued, _SQL.is_leased),
    Place.PAUSED: (_SQL.is_queued,),
    Place.DEAD: (_SQL.is_dead_letter,),
    Place.DISCARDED: HISTORY,
    Place.FILTERED: HISTORY,
    Place.ERASED: (_SQL.is_queued, _SQL.is_dead_letter, _SQL.was_discarded_in_incident),
}


@cache
def fill_in(fragment: str, sub: str, *, has_span: bool = False) -> sql.SQL:
    """Return a fragment for one subscription. ``sub`` is the SQL for its id.

    With ``has_span``, one about an incident takes ``incident_params``. Otherwise it reads the row
    of the incident ``f_incident``.
    """
    incident = {each: _incident_column(each, has_span=has_span) for each in _SPAN_COLUMNS}
    end_of_u = _SQL.trouble_ended_at.format(i={each: f"u.{each}" for each in _SPAN_COLUMNS})
    return sql.SQL(fragment.format(sub=sub, i=incident, trouble_of_u_ended_at=end_of_u))


def _incident_column(name: str, *, has_span: bool) -> str:
    if not has_span:
        return _SQL.incident_column.format(name)
    return f"%(i_{name})s::{'uuid' if name.endswith('_id') else 'timestamptz'}"


HAS_MISSING_DELIVERIES: Final = fill_in(_SQL.has_missing_deliveries, "i.subscription_id")
"""The condition that incident ``i`` still has deliveries to wait for."""


def incident_params(incident: Incident) -> dict[str, object]:
    """Return the parameters of the fragments that were filled in with ``has_span``."""
    span = {f"i_{name}": getattr(incident, name) for name in _SPAN_COLUMNS}
    return {"f_incident": incident.id, **span}


def parts_of_incident(settled_at: datetime | None, removed_at: datetime | None) -> tuple[str, ...]:
    """Return the fragments of an incident's account. A removal settles it with events left."""
    if settled_at and not (removed_at and settled_at >= removed_at):
        return HISTORY
    return LACKING + HISTORY


@cache
def count_statement(template: str, parts: tuple[str, ...]) -> sql.Composed:
    """Fill in the deliveries of subscription ``o.id`` as ``{rows}``, ``{place}`` and ``{kind}``.

    ``o`` also has the columns of ``bounds_params``.
    """
    filled = partial(fill_in, sub="o.id", has_span=True)
    rows = [
        sql.SQL(_SQL.deliveries_to_count_subquery).format(
            condition=filled(part), is_history=part in HISTORY
        )
        for part in parts
    ]
    has_history = parts != LACKING
    place = filled(_SQL.place_in_incident if has_history else _SQL.delivery_place)
    return sql.SQL(template).format(
        place=place,
        is_sent_again=filled(_SQL.is_sent_again_after_settling) if has_history else False,
        kind=sql.SQL(_SQL.kind_apart).format(place=place),
        rows=sql.SQL(" UNION ALL ").join(rows),
    )


def bounds_params(incidents: Collection[Incident]) -> dict[str, object]:
    """Return the parameters that tell each incident's own deliveries from those apart."""
    return {
        "starts": [each.began_at for each in incidents],
        "ends": [each.over_at for each in incidents],
        "firsts": [each.first_failure_id for each in incidents],
    }


def part_condition(part: str) -> sql.Composable:
    """Return the condition that delivery ``d`` is in one part of the account of ``f_incident``."""
    place = fill_in(_SQL.place_in_incident, "d.subscription_id")
    kind = sql.SQL(_SQL.kind_apart).format(place=place)
    return sql.SQL(_SQL.is_in_part).format(kind=kind, part=part)


def list_condition(
    incident: UUID | None, sub: UUID | None, place: Place | None, *, is_indexed: bool
) -> sql.Composable:
    """Return the condition that delivery ``d`` is in an account, or in one of its places.

    The account is that of the parameter ``f_incident`` if there is an incident, and otherwise that
    of ``f_sub`` or of each delivery's own subscription. ``is_indexed`` says that the list's other
    conditions already select by a partial index.
    """
    sub_sql = "%(f_sub)s" if sub else "d.subscription_id"
    if incident:
        sub_sql = _incident_column("subscription_id", has_span=False)
    filled = partial(fill_in, sub=sub_sql)
    is_in_place = sql.SQL("{} = {}" if place else "{} IS NOT NULL").format(
        filled(_SQL.place_in_incident if incident else _SQL.delivery_place), place
    )
    parts = _PARTS_BY_PLACE[place]
    if not incident and not set(parts) <= set(LACKING):
        return is_in_place
    conditions = [
        sql.SQL("{} AND {}").format(filled(part), filled(_SQL.includes_missing_deliveries))
        if incident and part in LACKING
        else filled(part)
        for part in parts
    ]
    if len(parts) > 1 and (incident or sub) and not is_indexed:
        ids = [sql.SQL(_SQL.delivery_ids_subquery).format(condition=each) for each in conditions]
        is_selected = sql.SQL(_SQL.id_in_subquery_condition).format(
            ids=sql.SQL(" UNION ALL ").join(ids)
        )
    else:
        is_selected = sql.SQL("(({}))").format(sql.SQL(") OR (").join(conditions))
    return sql.SQL("{} AND {}").format(is_selected, is_in_place)

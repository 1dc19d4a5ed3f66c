"""Reads the account of what an endpoint lacks. ``account_conditions`` has its SQL fragments."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Final, cast
from uuid import UUID

from psycopg import Connection, sql
from psycopg.rows import class_row, dict_row

from fencepost.deliveries.places import Place
from fencepost.health.account import MAX_COUNTED, Account, GivenUp, OffPeriod
from fencepost.health.incidents import Incident, IncidentEnd
from fencepost.store.health import account_conditions as conditions
from fencepost.store.history.audit import log_single_object_action
from fencepost.store.queries import encode_uuid_array, load_named_statements
from fencepost.store.rows import fetch_column, fetch_value, read_database_time

_SQL = load_named_statements("health/accounts.sql")
_READ_DISCARDS: Final = conditions.fill_in(_SQL.read_discards, "%(sub)s", has_span=True)
_EVENTS_PASSED_PER_LOOKUP: Final = 5
_OUTBOX_ROWS_READ: Final = 1_000


def count_lacking_deliveries(
    conn: Connection[Any],
    subs: Collection[UUID],
    *,
    until: datetime | None = None,
    for_customer: bool = False,
    maximum: int = MAX_COUNTED,
) -> Mapping[UUID, Account]:
    """Count each subscription's deliveries that have not arrived and were not discarded.

    ``until`` leaves out those created since. ``for_customer`` leaves out those from before the
    subscription had its tenant, as a tenant's own connection does anyway.
    """
    params = {"until": until, "for_customer": for_customer, "maximum": maximum + 1}
    return _count_places(conn, conditions.LACKING, subs, params | conditions.bounds_params(()))


def _count_places(
    conn: Connection[Any], parts: tuple[str, ...], subs: Collection[UUID], params: dict[str, Any]
) -> dict[UUID, Account]:
    query = conditions.count_statement(_SQL.count_deliveries_by_place, parts)
    accounts = dict.fromkeys(subs, Account())
    with conn.cursor(row_factory=dict_row) as cur:
        for row in cur.execute(query, params | {"subs": encode_uuid_array(subs)}):
            id_ = row.pop("id")
            accounts[id_] += Account(apart=(Account(**row),)) if row["kind"] else Account(**row)
    return accounts


def read_trouble_since(conn: Connection[Any], incident: Incident) -> datetime:
    """Return from when on an incident counts what passed its endpoint by."""
    params = {"sub": incident.subscription_id, "began_at": incident.began_at}
    return cast("datetime", fetch_value(conn, _SQL.read_trouble_since, params))


def read_off_periods(
    conn: Connection[Any],
    sub: UUID,
    since: datetime,
    until: datetime | None = None,
    *,
    maximum: int | None = MAX_COUNTED + 1,
) -> tuple[OffPeriod, ...]:
    """Count what passed a subscription by, in periods ending after ``since``.

    Each period is cut after ``maximum`` of its events, or after several times as many of others.
    """
    params = {"passed_by": sub, "since": since, "until": until, "maximum": maximum}
    if not (tenants := fetch_column(conn, _SQL.read_tenant_if_ever_off, params)):
        return ()
    params |= {"tenant": tenants[0], "reach": maximum and maximum * _EVENTS_PASSED_PER_LOOKUP}
    with conn.cursor(row_factory=class_row(OffPeriod)) as cur:
        # Do not prepare the statement: the right index depends on the tenant.
        return tuple(cur.execute(_SQL.count_events_passed_by_while_off, params, prepare=False))


def may_more_have_passed_by(conn: Connection[Any], sub: UUID) -> bool:
    """Return whether an open transaction may still commit events from when an endpoint was off.

    Ask before counting, or it could commit in between.
    """
    return bool(fetch_value(conn, _SQL.may_more_have_passed_by, {"sub": sub}))


def is_fan_out_behind(conn: Connection[Any], tenant: str | None) -> bool:
    """Return whether events that a tenant's subscriptions may get are waiting for a worker."""
    return bool(fetch_value(conn, _SQL.is_fan_out_behind, {"tenant": tenant}))


def awaits_fan_out(conn: Connection[Any], incident: Incident) -> bool:
    """Return whether an incident's account may lack events that have no delivery yet.

    Ask before counting, or they could get one in between.
    """
    params = {
        "sub": incident.subscription_id,
        "recovered_at": incident.recovered_at or incident.closed_at,
        "maximum": _OUTBOX_ROWS_READ,
    }
    return bool(fetch_value(conn, _SQL.awaits_fan_out, params))


def read_account(
    conn: Connection[Any],
    incident: Incident,
    *,
    keep: timedelta,
    until: datetime | None = None,
    removed_at: datetime | None = None,
    for_customer: bool = False,
    searched: int = MAX_COUNTED + 1,
) -> Account:
    """Return an incident's account: its history and, until it is settled, the endpoint's lacks.

    ``keep`` is how long retention keeps events, and ``removed_at`` when the endpoint was removed.
    For ``until`` and ``for_customer``, see ``count_lacking_deliveries``.
    ``searched`` is the ``maximum`` of ``read_off_periods``.
    """
    sub, settled_at = incident.subscription_id, incident.settled_at
    since = read_trouble_since(conn, incident)
    now = read_database_time(conn)
    parts = conditions.parts_of_incident(settled_at, removed_at)
    account = Account(
        is_fan_out_behind=awaits_fan_out(conn, incident),
        may_grow=not settled_at and may_more_have_passed_by(conn, sub),
    )
    if settled_at and parts == conditions.HISTORY:
        lacks = count_lacking_deliveries(conn, [sub], until=until, for_customer=for_customer)[sub]
        if start := fetch_value(conn, _SQL.read_unsettled_since, {"sub": sub}):
            lacks += Account(off_periods=read_off_periods(conn, sub, max(start, settled_at)))
        account = replace(
            account, later=lacks.missing, later_erased=lacks.to_close, on_hold=lacks.on_hold
        )
    off_until = min(filter(None, (until, settled_at)), default=None)
    periods = read_off_periods(conn, sub, since, off_until, maximum=searched)
    account += _read_parts(conn, incident, parts, periods, until=until, for_customer=for_customer)
    return _note_what_has_aged(account, settled_at, now, keep)


def _read_parts(
    conn: Connection[Any],
    incident: Incident,
    parts: tuple[str, ...],
    periods: tuple[OffPeriod, ...],
    *,
    until: datetime | None,
    for_customer: bool,
) -> Account:
    """Count the deliveries in ``parts``, and read who gave up on events."""
    sub = incident.subscription_id
    params = conditions.incident_params(incident)
    params |= {"sub": sub, "until": until, "for_customer": for_customer, "maximum": MAX_COUNTED + 1}
    account = _count_places(conn, parts, [sub], params | conditions.bounds_params([incident]))[sub]
    if incident.settled_at and incident.ended_by != IncidentEnd.REMOVED:
        periods = tuple(each._replace(is_settled=True) for each in periods)
    in_place = partial(conditions.list_condition, incident.id, None, is_indexed=False)
    rows = conn.execute(_READ_DISCARDS, params).fetchall()
    if account.with_apart.discarded and not (rows or for_customer):
        is_discarded = in_place(Place.DISCARDED)
        query = sql.SQL(_SQL.read_discards_from_trail).format(is_discarded=is_discarded)
        rows += conn.execute(query, params)
    if account.with_apart.erased:
        events = sql.SQL(_SQL.erased_events_with_delivery_subquery).format(
            is_erased=in_place(Place.ERASED)
        )
        rows += conn.execute(sql.SQL(_SQL.read_who_erased_events).format(events=events), params)
    if erased := [period for period in periods if period.erased]:
        passed_by = sql.SQL(_SQL.erased_passed_by_events_subquery)
        params = {"passed_by": sub, "since": erased[0].since}
        rows += conn.execute(sql.SQL(_SQL.read_who_erased_events).format(events=passed_by), params)
    return replace(account, off_periods=periods, given_up=tuple(GivenUp(*row) for row in rows))


def _note_what_has_aged(
    account: Account, settled_at: datetime | None, now: datetime, keep: timedelta
) -> Account:
    """Add who gave up on periods, and mark what retention may have deleted since."""
    records = [each._replace(is_uncounted=each.at < now - keep) for each in account.given_up]
    for period in account.off_periods:
        if period.given_up_at and period.given_up:
            who = (period.given_up_by, bool(period.is_by_customer))
            record = GivenUp(period.given_up_at, Place.PASSED_BY, period.given_up, *who)
            records.append(record._replace(is_uncounted=period.is_cut or period.since < now - keep))
    expired_before = (settled_at or now) - keep
    has_expired = any(
        period.since < expired_before and not period.given_up_at for period in account.off_periods
    )
    return replace(
        account,
        given_up=tuple(sorted(records, key=lambda each: each.at)),
        expired_before=expired_before if has_expired else None,
        is_aged=any(period.since < now - keep for period in account.off_periods),
    )


def give_up_passed_by(
    conn: Connection[Any], sub: UUID, periods: Sequence[OffPeriod], *, actor: str
) -> None:
    """Give up on what passed a subscription by in these periods. Needs a transaction."""
    numbers = {period.since: period.to_fetch for period in periods}
    params = {"sub": sub, "starts": list(numbers), "numbers": list(numbers.values())}
    conn.execute(_SQL.give_up_passed_by, params)
    events = {"events": sum(numbers.values())}
    log_single_object_action(conn, actor, "subscription.give_up", sub, events)

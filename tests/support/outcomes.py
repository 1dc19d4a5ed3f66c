"""Fills the counts of outcomes without any deliveries."""

from collections import defaultdict
from collections.abc import Iterable
from datetime import UTC, datetime
from itertools import accumulate
from typing import Any
from uuid import UUID

from psycopg import Connection

from fencepost.stats.figures import DAY, MINUTE, TimeWindow, round_down_to_period
from fencepost.stats.outcomes import Outcomes, start_of_month
from fencepost.store.rows import read_database_time
from fencepost.store.statistics.outcomes import read_outcomes
from fencepost.store.statistics.rollups import ALL_SUBSCRIPTIONS_ID

_ADD = """
    SELECT webhook_add_outcomes(
        ARRAY[(%s, %s, %s, %s, %s::smallint[], %s::bigint[])::webhook_outcomes])
"""
_FILL = """
    WITH spans AS (
        SELECT 1440 AS minutes, m AS starts_at, least(m + interval '1 month', now()) AS ends_at
          FROM generate_series(date_trunc('month', now()) - %(months)s * interval '1 month', now(), '1 month') m
        UNION ALL
        SELECT 60, d, least(d + interval '1 day', now())
          FROM generate_series(date_trunc('day', now()) - interval '31 days', now(), '1 day') d
    )
    INSERT INTO webhook_outcomes
    SELECT p.starts_at, p.minutes, w.tenant, w.id, a.slots, a.totals
      FROM spans p
     CROSS JOIN LATERAL (
           WITH subs AS (SELECT coalesce(nullif(tenant, '*'), '') AS tenant, id, abs(hashtext(id::text) %% 50) AS kind
                           FROM webhook_subscriptions)
           SELECT tenant, id, kind + 1 AS arrived, kind %% 3 AS failed FROM subs
           UNION ALL SELECT '', %(all)s, sum(kind + 1), sum(kind %% 3) FROM subs
           ORDER BY 1, 2) w
     CROSS JOIN LATERAL (
           SELECT array_agg((n - 1)::smallint) AS slots,
                  array_agg(ARRAY[w.arrived * n * p.minutes / 60, w.failed * n * p.minutes / 60, 0]::bigint[]) AS totals
             FROM generate_series(1, ceil(extract(epoch FROM p.ends_at - p.starts_at) / 60 / p.minutes)::int) n) a
"""  # noqa: E501
_FILL_YEARS = """
    INSERT INTO webhook_outcomes
    SELECT year, 43200, tenant, subscription_id,
           array_agg(slot ORDER BY slot), array_agg(totals ORDER BY slot)
      FROM (SELECT date_trunc('year', starts_at) AS year, tenant, subscription_id,
                   extract(month FROM starts_at) - 1 AS slot,
                   ARRAY[sum(totals[cardinality(slots)][1]) OVER so_far,
                         sum(totals[cardinality(slots)][2]) OVER so_far, 0] AS totals
              FROM webhook_outcomes WHERE minutes = 1440
            WINDOW so_far AS (PARTITION BY date_trunc('year', starts_at), subscription_id
                              ORDER BY starts_at)) m
     GROUP BY year, tenant, subscription_id
"""


def add_outcomes(conn: Connection[Any], counts: Iterable[tuple[UUID, datetime, Outcomes]]) -> None:
    """Count deliveries of subscriptions as created at these times, also for tenants and for all."""
    tenants = dict(list(conn.execute("SELECT id, nullif(tenant, '*') FROM webhook_subscriptions")))
    rows = defaultdict(lambda: defaultdict(Outcomes))
    for sub, at, outcomes in counts:
        month, in_utc = start_of_month(at), at.astimezone(UTC)
        for minutes, start, slot in (
            (1, round_down_to_period(at, 10 * MINUTE), in_utc.minute % 10),
            (60, round_down_to_period(at, DAY), in_utc.hour),
            (1440, month, in_utc.day - 1),
            (43200, month.replace(month=1), in_utc.month - 1),
        ):
            for whose in ((tenants[sub] or "", sub), ("", ALL_SUBSCRIPTIONS_ID)):
                rows[start, minutes, *whose][slot] += outcomes
    with conn.cursor() as cur:
        cur.executemany(_ADD, [(*key, *_running_totals(row)) for key, row in rows.items()])


def _running_totals(row):
    slots = sorted(row)
    totals = accumulate(row[slot] for slot in slots)
    return slots, [[each.arrived, each.failed, each.open] for each in totals]


def fill_outcomes(conn: Connection[Any], months: int = 13) -> None:
    """Give every subscription traffic in every hour of these months, to measure speed and size."""
    with conn.transaction():
        conn.execute("SET LOCAL TimeZone = 'UTC'")
        conn.execute(_FILL, {"months": months, "all": ALL_SUBSCRIPTIONS_ID})
        conn.execute(_FILL_YEARS)
    conn.execute("ANALYZE webhook_outcomes")


_GIVING_UP = {"DISCARDED", "WITHDRAWN", "subscription_removed", "payload_erased"}


def outcome_of(states: Iterable[str]) -> str:
    """Follow a trail row by row. This is written apart from the schema's rule, to judge it."""
    outcome, before, was_attempted = "open", None, False
    for state in states:
        was_attempted |= state == "ATTEMPTED"
        if state == "DELIVERED":
            return "arrived"
        if state == "DLQ" and outcome != "failed":
            is_unsent = before in _GIVING_UP and not was_attempted
            outcome = "unsent" if is_unsent else "failed"
        before = state
    return outcome


def recount(conn: Connection[Any], condition: str = "true", *params: object) -> Outcomes:
    """Count the outcomes of the deliveries ``d`` that meet a condition, from their trails."""
    trails = conn.execute(
        "SELECT ARRAY(SELECT CASE state WHEN 'FAILED' THEN detail ->> 'class' ELSE state END"
        "               FROM webhook_delivery_attempts WHERE delivery_id = d.id ORDER BY seq)"
        f" FROM webhook_deliveries d WHERE fencepost_has_outcome(event_type) AND {condition}",
        params,
    )
    outcomes = [outcome_of(states) for (states,) in trails]
    return Outcomes(*map(outcomes.count, ("arrived", "failed", "open")))


def read_stored(
    conn: Connection[Any], sub: UUID | None = None, tenant: str | None = None
) -> Outcomes:
    """Return the stored counts of all time."""
    now = read_database_time(conn)
    return read_outcomes(conn, TimeWindow(now - 1000 * DAY, now + MINUTE), sub, tenant=tenant)

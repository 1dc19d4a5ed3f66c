"""Finds the deliveries behind a figure, in the subscriptions and minutes that counted them."""

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from itertools import pairwise
from typing import Any, Final, LiteralString
from uuid import UUID

from psycopg import Connection, sql
from psycopg.rows import args_row

from fencepost.stats.counted import (
    ChosenPlaces,
    CountedPlace,
    Figure,
    FoundDeliveries,
    PlaceChoice,
    sum_places,
)
from fencepost.stats.figures import MINUTE, ROLLUP_PERIOD_LENGTHS
from fencepost.store import lists
from fencepost.store.queries import (
    encode_bigint_array,
    encode_timestamp_array,
    encode_uuid_array,
    load_named_statements,
)
from fencepost.store.statistics.figures import read_rollup_ids_for_scope, rollup_window_sql_params
from fencepost.store.statistics.rollups import ALL_SUBSCRIPTIONS_ID

_SQL: Final = load_named_statements("statistics/counted.sql", columns="r.*")

MAX_ROLLUPS_SEARCHED = 8_000
MAX_STEPS = 4_000
"""How many trails a search may read. It passes up to ``_ROWS_PER_STEP`` deliveries for each."""
_ROWS_PER_STEP: Final = 25

_COUNTERS: Final[Mapping[str, LiteralString]] = {
    "delivered": "r.delivered",
    "failed": "r.failed - r.dead",
    "dead": "r.dead",
    "replayed": "r.replayed",
    "retried": "r.retries",
    "expired": "r.lease_expiries",
    "unended": "r.received - r.delivered - r.dead - r.discarded",
    "failed_first": "r.ended - r.retries - r.first_delivered",
}


def list_places(conn: Connection[Any], figure: Figure, choose: PlaceChoice) -> ChosenPlaces:
    """Return where a figure counted something. Without a scope, none has a subscription yet.

    Only the long periods that ``choose`` keeps are followed down to their hours.
    """
    sources = read_rollup_ids_for_scope(conn, figure.sub, figure.tenant)
    params = rollup_window_sql_params(conn, sources, figure.window, ROLLUP_PERIOD_LENGTHS)
    places = _fetch_places(conn, _SQL.list_places, figure, params)
    total = sum_places(places)
    for length, part in pairwise(reversed(ROLLUP_PERIOD_LENGTHS)):
        minutes = length // MINUTE
        starts = {each.since.astimezone(UTC) for each in choose(places) if each.minutes == minutes}
        places = [each for each in places if each.minutes < minutes]
        if starts:
            parts = {
                "minutes": [part // MINUTE] * len(starts),
                "since": list(starts),
                "until": [each + length for each in starts],
            }
            places += _fetch_places(conn, _SQL.list_places, figure, params | parts)
    return ChosenPlaces(places, total)


def split_by_subscription(
    conn: Connection[Any], figure: Figure, places: Sequence[CountedPlace]
) -> list[CountedPlace]:
    """Return each subscription's part of these places, or of as many as can be read quickly."""
    params = {
        "since": encode_timestamp_array(each.since for each in places),
        "minutes": encode_bigint_array([each.minutes for each in places]),
        "everything": ALL_SUBSCRIPTIONS_ID,
        "rollups": MAX_ROLLUPS_SEARCHED,
    }
    return _fetch_places(conn, _SQL.split_by_subscription, figure, params)


def _fetch_places(
    conn: Connection[Any], statement: LiteralString, figure: Figure, params: Mapping[str, Any]
) -> list[CountedPlace]:
    counters = "0" if figure.retry_causes else _COUNTERS.get(figure.name, "0")
    count = sql.SQL(_SQL.count_subquery if figure.cells else _SQL.counters_subquery)
    query = sql.SQL(statement).format(count=count.format(counters=sql.SQL(counters)))
    cells = {
        "first_cells": [each[0] for each in figure.cells],
        "last_cells": [each[-1] for each in figure.cells],
    }
    with conn.cursor(row_factory=args_row(CountedPlace), binary=True) as cur:
        return cur.execute(query, {**params, **cells}).fetchall()


def find_deliveries(
    conn: Connection[Any], figure: Figure, places: Sequence[CountedPlace], as_of: datetime
) -> FoundDeliveries:
    """Find the deliveries of these places, which were read when the rollups were ``as_of``."""
    is_trouble = figure.name in lists.STATISTICS_OF_TROUBLE
    query = sql.SQL(_SQL.find_deliveries).format(
        may_match=sql.SQL(_SQL.has_had_trouble if is_trouble else _SQL.has_lived_long_enough),
        statistic_condition=lists.counted_in_statistic_sql(figure.name, figure.retry_causes),
    )
    counts = [place for place in places for _ in range(place.total)]
    params = {
        "subs": encode_uuid_array(each.subscription_id for each in counts),
        "since": encode_timestamp_array(each.since for each in counts),
        "until": encode_timestamp_array(each.until for each in counts),
        "f_min_ms": figure.shortest_ms,
        "as_of": as_of,
        "steps": MAX_STEPS,
        "rows_per_step": _ROWS_PER_STEP,
    }
    ids: list[UUID] | None
    ((ids, is_whole),) = conn.execute(query, params)
    return FoundDeliveries(frozenset(ids or ()), is_whole)

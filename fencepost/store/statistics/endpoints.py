"""How endpoints have answered: last responses, failure streaks, and the causes of failures."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any, Final, cast
from urllib.parse import urlsplit
from uuid import UUID

from psycopg import Connection, sql

from fencepost.deliveries.dead_letters import DeadGroups, DeadLetterTally
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.states import State
from fencepost.health.causes import MostWidespreadCauses, causes_from_tallies
from fencepost.stats.figures import TimeWindow
from fencepost.store import lists
from fencepost.store.queries import encode_uuid_array, load_named_statements
from fencepost.store.rows import fetch_all, fetch_column, fetch_value
from fencepost.store.statistics.dead_groups import MAX_DLQ_GROUPS

_SQL = load_named_statements("statistics/endpoints.sql")


LAST_RESULT_SCAN_LIMIT: Final = 50
"""How many of a subscription's deliveries are searched for its last failure or response."""

HTTP_STATUS_SAMPLE_SIZE: Final = 2_000
"""The sample size of ``count_by_http_status``. Each row may cost a disk read."""

FAILURE_CAUSE_SCAN_GROUPS: Final = 1_000
"""How many groups of dead letters are read to work out the causes of failures."""

RETRYING_DELIVERY_SCAN_LIMIT: Final = 3_000
"""How many of the newest failed deliveries are searched for those that are being retried."""

_LAST_SUCCESS_SCAN_LIMIT: Final = 1_000
"""How many rollups are searched for a subscription's last success. 1,000 hours are 41 days."""

_THOROUGH_SCAN_LIMIT: Final = 5_000
"""How many deliveries a thorough search for it reads, since a replay makes old ones succeed."""


@dataclass(frozen=True, slots=True)
class SubscriptionLastFailure:
    """A subscription's last known failure. ``attempt`` is 0 if no request was sent."""

    id: UUID
    delivery_id: UUID
    attempt: int
    status: int | None
    error: str
    at: datetime


@dataclass(frozen=True, slots=True)
class SubscriptionHealth:
    """A subscription's last known response, and since when it has been paused or failing."""

    id: UUID
    paused_at: datetime | None
    tenant_paused_at: datetime | None
    failing_since: datetime | None
    delivery_id: UUID | None
    status: int | None
    error: str | None
    at: datetime | None
    changed_at: datetime | None = None  # when the subscription was last edited


@dataclass(frozen=True, slots=True)
class FailureStreak:
    """Since when a subscription has only failed, and its last known success."""

    id: UUID
    failing_since: datetime | None
    last_success_at: datetime | None


@dataclass(frozen=True, slots=True)
class HttpStatusCount:
    """The number of deliveries with this last HTTP status or, if they have none, this error."""

    status: int | None
    count: int
    error: str | None = None


def read_failure_streaks(
    conn: Connection[Any], subs: Collection[UUID], *, is_thorough: bool = False
) -> Mapping[UUID, FailureStreak]:
    """Return each subscription's failure streak. ``last_success_at`` may be rounded down."""
    params = {
        "subs": encode_uuid_array(subs),
        "newest": _THOROUGH_SCAN_LIMIT if is_thorough else LAST_RESULT_SCAN_LIMIT,
        "successes": None if is_thorough else 5,
        "rollups": _LAST_SUCCESS_SCAN_LIMIT,
    }
    return {
        row.id: row for row in fetch_all(conn, FailureStreak, _SQL.read_failure_streaks, params)
    }


def read_last_failures(
    conn: Connection[Any], subs: Collection[UUID]
) -> Mapping[UUID, SubscriptionLastFailure]:
    """Return each subscription's last failure among its recent failures and dead letters."""
    rows = fetch_all(
        conn,
        SubscriptionLastFailure,
        _SQL.read_last_failures,
        {"subs": encode_uuid_array(subs), "newest": LAST_RESULT_SCAN_LIMIT},
    )
    return {row.id: row for row in rows}


def read_subscription_health(
    conn: Connection[Any], subs: Collection[UUID]
) -> Mapping[UUID, SubscriptionHealth]:
    """Return each subscription's pauses and last response. See also ``diagnose_subscriptions``."""
    rows = fetch_all(
        conn,
        SubscriptionHealth,
        _SQL.read_subscription_health,
        {"subs": encode_uuid_array(subs), "newest": LAST_RESULT_SCAN_LIMIT},
    )
    return {row.id: row for row in rows}


def count_by_http_status(
    conn: Connection[Any], sub: UUID, window: TimeWindow
) -> Sequence[HttpStatusCount]:
    """Count a sample of a window's newest deliveries by last status, most frequent first."""
    params = {
        "sub": sub,
        "since": window.since,
        "until": window.until,
        "maximum": HTTP_STATUS_SAMPLE_SIZE,
    }
    return fetch_all(conn, HttpStatusCount, _SQL.count_by_http_status, params)


def tenants_of_subscriptions(conn: Connection[Any], subs: Sequence[UUID]) -> Sequence[str]:
    """Return the tenants of these subscriptions, once each and in the same order."""
    if not subs:
        return []
    return fetch_column(conn, _SQL.list_tenants_of_subscriptions, {"subs": encode_uuid_array(subs)})


def read_hosts(conn: Connection[Any], subs: Collection[UUID]) -> Mapping[UUID, str]:
    """Return the host of each subscription's URL."""
    if not subs:
        return {}
    rows = conn.execute(_SQL.list_endpoint_origins, {"subs": encode_uuid_array(subs)})
    return {id_: urlsplit(origin).hostname or origin for id_, origin, *_ in rows}


def count_down_endpoints(conn: Connection[Any]) -> int:
    """Count the endpoints that are down."""
    return cast("int", fetch_value(conn, _SQL.count_down_endpoints))


def read_ranked_failure_causes(
    conn: Connection[Any], scope: DeliveryFilter, dead: DeadGroups
) -> MostWidespreadCauses:
    """Group the dead letters in ``dead`` and the deliveries being retried by cause of failure."""
    scope = replace(
        lists.resolve_relative_times(conn, scope), state=(State.RETRIED,), discarded=None
    )
    conditions, params = lists.filter_to_sql(scope)
    indexed_filter = DeliveryFilter(
        sub=scope.sub if len(scope.sub) == 1 else (),
        tenant=scope.tenant if len(scope.tenant) == 1 else (),
    )
    query = sql.SQL(_SQL.count_retrying_by_error).format(
        indexed=lists.filter_to_sql(indexed_filter)[0], conditions=conditions
    )
    rows = conn.execute(query, params | {"newest": RETRYING_DELIVERY_SCAN_LIMIT}).fetchall()
    oldest_ids = encode_uuid_array(id_ for *_, id_, _ in rows if id_)
    first_attempt_times = dict(
        conn.execute(_SQL.read_first_attempt_times, {"ids": oldest_ids}).fetchall()
    )
    retrying = [
        DeadLetterTally(
            sub,
            error,
            status,
            count,
            min(first_at, first_attempt_times.get(id_, first_at)),
            last_at,
        )
        for sub, error, status, count, first_at, last_at, id_, _ in rows
    ]
    subs = {tally.subscription_id for tally in (*dead.tallies, *retrying)}
    origin_rows = conn.execute(
        _SQL.list_endpoint_origins, {"subs": encode_uuid_array(subs)}, binary=True
    ).fetchall()
    origins = {id_: origin for id_, origin, _, _ in origin_rows}
    removed = {id_ for id_, _, is_removed, _ in origin_rows if is_removed}
    judged = {id_: whose for id_, _, _, whose in origin_rows if whose}
    is_dlq_count_exact = (
        not (dead.as_of or dead.newest) and len(dead.tallies) < FAILURE_CAUSE_SCAN_GROUPS
    )
    is_exact = is_dlq_count_exact and all(row[-1] for row in rows)
    causes = causes_from_tallies(dead.tallies, retrying, origins, removed, judged)
    return MostWidespreadCauses(causes[:MAX_DLQ_GROUPS], is_exact)

"""Samples the newest deliveries for event types that always fail."""

from datetime import timedelta
from typing import Any, Final
from uuid import UUID

from psycopg import Connection, sql

from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.reasons import RECEIVER_FAULT_CODES
from fencepost.health.failing_types import MIN_FAILURES, TypeSample, TypeStreak
from fencepost.store.lists import filter_to_sql
from fencepost.store.queries import load_named_statements

_SQL = load_named_statements("statistics/failing_types.sql")

DELIVERIES_SAMPLED: Final = 2_000
_PARAMS: Final = {
    "lately": timedelta(days=1),
    "suspects": 10,
    "of_suspects": 5_000,
    "least": MIN_FAILURES,
    "errors": RECEIVER_FAULT_CODES,
}


def sample_types(
    conn: Connection[Any], sub: UUID | None = None, *, tenant: str | None = None
) -> TypeSample:
    """Return the evidence for ``find_failing_types``. This reads at most 9,000 deliveries."""
    subs = (sub,) if sub else ()
    tenants = (tenant,) if tenant else ()
    scope, params = filter_to_sql(DeliveryFilter(sub=subs, tenant=tenants))
    query = sql.SQL(_SQL.sample_types).format(scope=scope)
    params |= {**_PARAMS, "newest": DELIVERIES_SAMPLED}
    rows = conn.execute(query, params, prepare=False).fetchall()
    return TypeSample(
        streaks=[TypeStreak(*row) for row in rows if row[1]],
        arrivals={event_type: at for event_type, id_, _, at, _ in rows if id_ is None},
    )

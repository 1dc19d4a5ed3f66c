"""Finds when an outage began, for "everything since the last success". Errs on the early side."""

from datetime import UTC, datetime
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from fencepost.errors import InvalidInputError, NotFoundError
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_column, fetch_value

_SQL = load_named_statements("history/outages.sql")
FAILED_DELIVERY_SAMPLE_SIZE: Final = 200
_MAX_SUBSCRIPTIONS_CHECKED: Final = 20
_UNIX_EPOCH: Final = datetime.fromtimestamp(0, UTC)


def find_endpoint_outage_start(conn: Connection[Any], sub: UUID) -> datetime:
    """Return a time that precedes all failed deliveries of a subscription's latest outage.

    The outage follows the last success before the latest failure, so it is still found after the
    receiver has recovered. Raises NotFoundError.
    """
    params: dict[str, object] = {"sub": sub, "sample": FAILED_DELIVERY_SAMPLE_SIZE}
    params["failure"] = fetch_value(conn, _SQL.read_last_failure_time, params)
    last_success_at: datetime | None = fetch_value(conn, _SQL.read_last_success_time, params)
    if last_success_at is None:
        raise NotFoundError("There is no such subscription.")
    # Deliveries that were still waiting at the last success may have failed later, so go back to
    # when the oldest of them was received.
    start = last_success_at
    is_first_sample = True
    while oldest_created_at := fetch_value(
        conn, _SQL.find_backlog_start, params | {"success": last_success_at, "edge": start}
    ):
        start = oldest_created_at
        if not is_first_sample:
            # More deliveries were waiting than one query reads, so go back twice as far from
            # last_success_at.
            start = max(_UNIX_EPOCH, oldest_created_at - (last_success_at - oldest_created_at))
        is_first_sample = False
    return start


def find_tenant_outage_start(conn: Connection[Any], tenant: str) -> datetime:
    """Return the earliest start of an outage among a tenant's failing subscriptions.

    Raises InvalidInputError if none of its deliveries has failed.
    """
    params = {"tenant": tenant, "maximum": _MAX_SUBSCRIPTIONS_CHECKED}
    subs = fetch_column(conn, _SQL.list_failing_subscriptions, params)
    if not subs:
        raise InvalidInputError("from", "No delivery has failed. Choose another period.")
    return min(find_endpoint_outage_start(conn, sub) for sub in subs)

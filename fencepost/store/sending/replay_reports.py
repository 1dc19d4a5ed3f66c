"""What a replay's deliveries say about it: why they failed, and which were sent last."""

from collections.abc import Sequence
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from fencepost.deliveries.replay_progress import ReplayFailureCause
from fencepost.models import ShareOfReplay
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_all, fetch_column, fetch_value

_SQL = load_named_statements("sending/replay_reports.sql")

_LOOKS_FOR_LATEST: Final = 2500


def count_failure_causes(conn: Connection[Any], replay_id: UUID) -> Sequence[ReplayFailureCause]:
    """Group what failed again by its cause, the most frequent first."""
    return fetch_all(conn, ReplayFailureCause, _SQL.count_failure_causes, {"id": replay_id})


def shares_a_subscription(conn: Connection[Any], replay_id: UUID, other_id: UUID) -> bool:
    """Return whether the other replay has more to send to a subscription of this one."""
    return bool(fetch_value(conn, _SQL.shares_a_subscription, {"id": replay_id, "other": other_id}))


def list_latest_delivery_ids(conn: Connection[Any], replay_id: UUID, limit: int) -> list[UUID]:
    """List the deliveries that a replay has tried last, followed by those that are queued."""
    params = {"id": replay_id, "limit": limit, "looks": _LOOKS_FOR_LATEST}
    return fetch_column(conn, _SQL.list_latest_delivery_ids, params)


def list_shares_of_operators_replays(conn: Connection[Any], limit: int) -> Sequence[ShareOfReplay]:
    """List a tenant's shares of the latest replays that are not their own."""
    return fetch_all(conn, ShareOfReplay, _SQL.list_shares_of_operators_replays, {"limit": limit})

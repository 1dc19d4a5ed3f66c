"""What a change to a subscription, a tenant or a hold does to the replays under way.

Call these before locking the subscription or tenant, since a worker's turn locks its replay first.
"""

from collections.abc import Sequence
from typing import Any
from uuid import UUID

from psycopg import Connection

from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_column

_SQL = load_named_statements("sending/replay_changes.sql")


def withdraw_from(conn: Connection[Any], subscription_ids: Sequence[UUID]) -> None:
    """Take back what replays have handed to paused subscriptions. They send it after the pause."""
    conn.execute(_SQL.withdraw_from, {"subs": list(subscription_ids)})


def end_waits(conn: Connection[Any], subscription_id: UUID | None = None) -> None:
    """Clear what replays say they wait for. Their next turn notes any wait that remains."""
    params = {"sub": subscription_id, "with_self_paused": False}
    if ids := fetch_column(conn, _SQL.lock_replays, params):
        conn.execute(_SQL.end_waits, {**params, "ids": ids})


def end_own_pauses(conn: Connection[Any], subscription_id: UUID) -> None:
    """Let the parts go on that paused themselves for a subscription which is being removed."""
    params = {"sub": subscription_id, "with_self_paused": True}
    if ids := fetch_column(conn, _SQL.lock_replays, params):
        conn.execute(_SQL.end_own_pauses, {**params, "ids": ids})

"""A node's portion of a bulk action. The caller writes one audit log entry for the whole fleet."""

from collections.abc import Mapping, Sequence
from typing import Any
from uuid import UUID

from psycopg import Connection
from psycopg.types.json import Jsonb

from fencepost.models import BulkAction, Replay
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_column
from fencepost.store.sending import bulk
from fencepost.store.sending.bulk import (
    DRAFT_LIFETIME,
    STATE_CHANGE_BY_COMMAND,
    PauseResumeOrCancel,
)

_SQL = load_named_statements("sending/bulk_portions.sql")
_BULK_SQL = load_named_statements("sending/bulk.sql")


def count_eligible_by_subscription(conn: Connection[Any], id_: UUID) -> Mapping[UUID, int]:
    """Return a replay's count of eligible deliveries by subscription. For a discard it is empty."""
    return dict(conn.execute(_SQL.count_eligible_by_subscription, {"id": id_}).fetchall())


def distinct_subscription_tenants(
    conn: Connection[Any], subs: Sequence[UUID]
) -> Sequence[str | None]:
    """Return the subscriptions' distinct tenants. None means deliveries may be on any node."""
    return fetch_column(conn, _SQL.list_distinct_subscription_tenants, {"subs": list(subs)})


def store_counts_per_node[ActionT: BulkAction](
    conn: Connection[Any],
    portion: ActionT,
    nodes: Mapping[str, int | None],
    fractions: Mapping[UUID, float],
) -> ActionT:
    """Store each node's eligible count in this node's portion, which can then be started."""
    params = {"id": portion.id, "nodes": Jsonb(nodes), "life": DRAFT_LIFETIME}
    (updated_portion,) = bulk.query_actions(conn, type(portion), _SQL.store_counts_per_node, params)
    if fractions:
        conn.execute(
            _SQL.set_replay_part_fractions,
            {"id": portion.id, "subs": list(fractions), "fractions": list(fractions.values())},
        )
    return updated_portion


def start_portion(conn: Connection[Any], started: BulkAction) -> bool:
    """Start this node's portion with the settings of ``started``, even if its draft has expired.

    Returns False if the portion is no longer a draft.
    """
    portion = bulk.lock_action(conn, type(started), started.id)
    if portion.state != "DRAFT":
        return False
    bulk.check_tenant_not_moving(conn, portion)
    # The reason may be None, because a tenant cannot see that of an action an operator started.
    values: dict[str, object] = {"state": "RUNNING", "reason": started.reason or "resumed"}
    if isinstance(started, Replay):
        values["rate_per_second"] = started.rate_per_second
        values["is_newest_first"] = started.is_newest_first
    bulk.update_action(conn, portion, _BULK_SQL.start_action, values, actor=started.started_by)
    return True


def change_portion_state(
    conn: Connection[Any], kind: type[BulkAction], id_: UUID, verb: PauseResumeOrCancel
) -> bool:
    """Pause, resume or cancel a portion. Return False if its state does not allow that."""
    from_states, values = STATE_CHANGE_BY_COMMAND[verb]
    portion = bulk.lock_action(conn, kind, id_)
    if portion.state not in from_states:
        return False
    bulk.update_action(
        conn, portion, _BULK_SQL.pause_resume_or_cancel, values, from_states=from_states
    )
    return True

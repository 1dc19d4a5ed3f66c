"""Bulk discards: drafted with exact counts, then run in batches."""

from collections.abc import Mapping
from typing import Any, Final
from uuid import UUID

from psycopg import Connection, sql
from psycopg.types.json import Jsonb

from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.unsent import UnsentScope, is_of_unsent
from fencepost.models import Discard
from fencepost.store.history.audit import require_transaction, validate_action_reason
from fencepost.store.history.deliveries import discard_sql_params
from fencepost.store.lists import filter_to_sql
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_value, force_index_order
from fencepost.store.sending import bulk, unsent
from fencepost.store.sending.bulk_batches import (
    run_batch_skipping_refused,
    unchanged_since_draft_sql,
)

_SQL = load_named_statements("sending/discards.sql")
_DELIVERY_HISTORY_SQL = load_named_statements("history/deliveries.sql")

DISCARD_BATCH_SIZE: Final = 500


def draft_discard(
    conn: Connection[Any], scope: DeliveryFilter, *, reason: str | None = None, actor: str
) -> Discard:
    """Draft a discard. Deliveries are eligible unless leased, delivered or already discarded."""
    return bulk.draft_action(conn, Discard, _SQL.draft_discard, scope, actor=actor, reason=reason)


def draft_unsent_discard(
    conn: Connection[Any],
    scope: UnsentScope,
    *,
    in_sources: Mapping[str, int | None],
    reason: str | None = None,
    actor: str,
) -> Discard:
    """Draft a discard of unsent events. Leased deliveries are eligible too."""
    require_transaction(conn)
    params = scope.sql_params | {
        "filter": Jsonb(scope.to_json()),
        "in_sources": Jsonb(in_sources),
        "reason": validate_action_reason(reason),
        "actor": actor,
    }
    return bulk.store_draft(conn, Discard, unsent.DRAFT_SQL, params)


def is_any_discard_running(conn: Connection[Any]) -> bool:
    """Return whether any discard is running."""
    return bool(fetch_value(conn, _SQL.is_any_discard_running))


def lock_running_discard(conn: Connection[Any], after: UUID | None = None) -> Discard | None:
    """Lock and return the next running discard that is not locked, or else the oldest."""
    locked = bulk.query_actions(conn, Discard, _SQL.lock_running_discard, {"after": after})
    return next(iter(locked), None)


def run_discard_batch(
    conn: Connection[Any],
    discard: Discard,
    limit: int = DISCARD_BATCH_SIZE,
    *,
    looks: int | None = None,
) -> Discard:
    """Discard the next batch. Only a discard of unsent events takes what changed since the draft.

    Returns the updated discard, which is unchanged if only locked deliveries remain or
    ``run_batch_skipping_refused`` set some aside. ``looks`` limits how many deliveries are read to
    find those that match a list's filter.
    """
    conn.execute(_SQL.restart_discard_scan, {"discard_id": discard.id})
    if is_of_unsent(discard):
        force_index_order(conn)  # or each batch may sort the whole backlog
        statement = unsent.BATCH_SQL
        conditions: sql.Composable = sql.SQL(unsent.MATCHES_SQL)
        params = UnsentScope.of(discard).sql_params
        guard: sql.Composable = sql.SQL(_SQL.no_condition)
    else:
        statement = _SQL.run_discard_batch
        conditions, params = filter_to_sql(bulk.delivery_filter_of(discard))
        guard = unchanged_since_draft_sql(Discard)
        window = {"discard_id": discard.id, "looks": looks}
        params["edge"] = fetch_value(conn, _SQL.find_discard_scan_end, window) if looks else None
        if params["edge"]:
            conditions = sql.SQL(_SQL.up_to_scan_end_condition).format(conditions=conditions)
    select_sql = sql.SQL(_SQL.deliveries_to_discard_cte).format(conditions=conditions, guard=guard)
    update_sql = sql.SQL(_DELIVERY_HISTORY_SQL.discard_ctes).format(guard=guard)
    params |= {"discard_id": discard.id, "limit": limit}
    params |= discard_sql_params(discard.started_by, discard.reason)
    return run_batch_skipping_refused(
        conn, discard, statement, params, select_sql=select_sql, update_sql=update_sql
    )

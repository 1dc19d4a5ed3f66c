"""Creates the deliveries that a subscription missed because it was replicated to a node late."""

import logging
from typing import Any, Final

from psycopg import Connection
from psycopg.rows import dict_row

from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_value

log = logging.getLogger(__name__)

_SQL: Final = load_named_statements("fleet/missed.sql")
EVENTS_PER_BATCH: Final = 1000


def backfill_late_subscription(conn: Connection[Any], tenant: str | None = None) -> bool:
    """Create a batch of the deliveries that a subscription missed by reaching this node late.

    Return False if no subscription is left to catch up. With ``tenant``, only subscriptions that
    get this tenant's events are considered.
    """
    if not fetch_value(conn, _SQL.has_late_subscription):
        return False
    with conn.transaction(), conn.cursor(row_factory=dict_row) as cur:
        conn.execute(_SQL.wait_for_fan_out, prepare=False)
        late_subscription = cur.execute(_SQL.lock_late_subscription, {"tenant": tenant}).fetchone()
        if late_subscription is None:
            return False
        # Do not prepare the statement: the right index depends on the tenant.
        ((created_count,),) = conn.execute(
            _SQL.backfill_late_subscription,
            late_subscription | {"maximum": EVENTS_PER_BATCH},
            prepare=False,
        )
    if created_count:
        log.warning(
            "copies.made_up subscription=%s deliveries=%d",
            late_subscription["subscription_id"],
            created_count,
        )
    return True

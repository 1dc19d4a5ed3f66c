"""Subscriptions and waiting deliveries with the former default of five attempts get three days.

Locks: the rows of subscriptions, and then those of a thousand waiting deliveries at a time.
"""

from itertools import batched

from fencepost.store.schema import execute_sql

revision = "0136"
down_revision = "0135"

# Each half of the condition has an index of its own.
_LIST_WAITING = """
    SELECT d.id FROM webhook_deliveries d JOIN webhook_subscriptions s ON s.id = d.subscription_id
     WHERE (d.worker_id IS NOT NULL OR d.worker_id IS NULL AND d.next_attempt_at IS NOT NULL)
       AND d.max_attempts = 5 AND s.retry_preset = 'three-days'
       AND NOT fencepost_is_test(d.event_type)
     ORDER BY d.id"""
_GIVE_ATTEMPTS = """
    WITH locked AS MATERIALIZED (
        SELECT id, next_attempt_at FROM webhook_deliveries
         WHERE id = ANY (%s) ORDER BY id FOR NO KEY UPDATE)
    UPDATE webhook_deliveries d SET max_attempts = greatest(d.max_attempts, s.max_attempts)
      FROM locked l, webhook_subscriptions s
     WHERE d.id = l.id AND l.next_attempt_at IS NOT NULL AND s.id = d.subscription_id"""


def upgrade() -> None:
    """Programs of 0.8.0 keep running. The last step catches the subscriptions that they add."""
    conn = execute_sql("0136_schedules.sql")
    conn.commit()
    waiting = [id_ for (id_,) in execute_sql().execute(_LIST_WAITING)]
    for ids in batched(waiting, 1000, strict=False):
        execute_sql().execute(_GIVE_ATTEMPTS, (list(ids),), prepare=False)
        conn.commit()

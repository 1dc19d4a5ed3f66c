"""Fills the columns that will replace a subscription's state, patterns and former types.

Locks: ACCESS EXCLUSIVE on subscriptions, for catalog changes. Then a thousand of them at a time.
"""

from typing import Final
from uuid import UUID

from fencepost.store.rows import fetch_value
from fencepost.store.schema import execute_sql

revision = "0147"
down_revision = "0146"

# The trigger fills in the values. A row that they already suit is not written, also in a repeat.
_FILL_BATCH: Final = """
    WITH
    batch AS MATERIALIZED (
        SELECT id FROM webhook_subscriptions WHERE id > %(after)s ORDER BY id LIMIT 1000),
    due AS MATERIALIZED (
        SELECT id FROM webhook_subscriptions
         WHERE id = ANY (ARRAY(SELECT id FROM batch))
           AND (next_state, next_patterns, next_former_types)
               IS DISTINCT FROM (state, event_type_patterns || tenant_patterns, former_types)
         ORDER BY id FOR NO KEY UPDATE),
    filled AS (
        UPDATE webhook_subscriptions SET next_state = DEFAULT
         WHERE id = ANY (ARRAY(SELECT id FROM due)))
    SELECT id FROM batch ORDER BY id DESC LIMIT 1
"""


def upgrade() -> None:
    """Programs of 0.8.0 keep running, and a trigger follows their changes."""
    conn = execute_sql("0147_subscriptions.sql")
    after = UUID(int=0)
    while after:
        conn.commit()
        after = fetch_value(execute_sql(), _FILL_BATCH, {"after": after})
    execute_sql("0147_subscription_checks.sql")

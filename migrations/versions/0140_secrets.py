"""Stored URLs show only common words of their paths, and the audit log no OAuth2 parameters.

Locks: one batch of subscriptions, audit entries or trail rows at a time.
"""

from typing import Any, LiteralString
from uuid import UUID

from psycopg import Connection

from fencepost.store.schema import execute_sql

revision = "0140"
down_revision = "0139"

_MASK_SUBSCRIPTIONS = """
    WITH batch AS (SELECT id FROM webhook_subscriptions WHERE id > %s ORDER BY id LIMIT 500),
    masked AS (
        UPDATE webhook_subscriptions SET endpoint_masked = webhook_mask_path(endpoint_masked)
         WHERE id = ANY (ARRAY(SELECT id FROM batch))
           AND endpoint_masked <> webhook_mask_path(endpoint_masked)
    )
    SELECT id FROM batch ORDER BY id DESC LIMIT 1
"""
_MASK_AUDIT_ENTRIES = """
    WITH batch AS (SELECT id FROM webhook_operator_actions WHERE id > %s ORDER BY id LIMIT 5000),
    masked AS (
        UPDATE webhook_operator_actions SET params = webhook_mask_fields(params)
         WHERE id = ANY (ARRAY(SELECT id FROM batch))
           AND action IN ('subscription.add', 'subscription.update') AND outcome = 'done'
           AND params <> webhook_mask_fields(params)
    )
    SELECT id FROM batch ORDER BY id DESC LIMIT 1
"""
_MASK_TRAILS = """
    WITH batch AS (
        SELECT delivery_id AS id FROM webhook_delivery_attempts
         WHERE delivery_id > %s ORDER BY delivery_id LIMIT 5000
    ),
    masked AS MATERIALIZED (SELECT webhook_mask_trails(ARRAY(SELECT DISTINCT id FROM batch)))
    SELECT id FROM batch, masked ORDER BY id DESC LIMIT 1
"""
_MASK_NEW_TRAILS = "SELECT webhook_mask_new_trails()"


def upgrade() -> None:
    """Programs of 0.8.0 keep running. The last step masks what they write from here on."""
    conn = execute_sql("0140_secrets.sql")
    _run_in_batches(conn, _MASK_SUBSCRIPTIONS, UUID(int=0))
    _run_in_batches(conn, _MASK_AUDIT_ENTRIES, 0)
    conn.execute(_MASK_NEW_TRAILS)  # notes where the new ones begin
    _run_in_batches(conn, _MASK_TRAILS, UUID(int=0))
    conn.execute(_MASK_NEW_TRAILS)


def _run_in_batches(conn: Connection[Any], statement: LiteralString, after: object) -> None:
    while last := conn.execute(statement, (after,)).fetchone():
        conn.commit()
        execute_sql()  # limits the next transaction's waits for locks
        (after,) = last

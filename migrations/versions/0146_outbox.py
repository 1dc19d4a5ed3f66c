"""One outbox: the events that wait in the other one move, with their positions.

Each waiting event also names who is to seal it, as all do that were published since 0145.

Locks: SHARE ROW EXCLUSIVE on that outbox, to add a trigger. Then the fan-out waits for one batch at
a time. Then the events of one batch at a time. Then ACCESS EXCLUSIVE on events and SHARE ROW
EXCLUSIVE on the outbox, for catalog changes.
"""

from functools import partial
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from fencepost.store.installation.ddl import run_transaction_with_retries
from fencepost.store.rows import fetch_column, fetch_value
from fencepost.store.schema import execute_sql

revision = "0146"
down_revision = "0145"

_BATCH_SIZE: Final = 200
# A fan-out passes over locked rows, so beside a batch it would let later events overtake.
_HOLD_FAN_OUT: Final = "SELECT pg_advisory_xact_lock(hashtextextended('webhook_fan_out', 0))"
_MOVE_BATCH: Final = """
    WITH
    batch AS (
        DELETE FROM webhook_outbox
         WHERE id = ANY (ARRAY(
               SELECT id FROM webhook_outbox WHERE id > %(after)s ORDER BY id LIMIT %(limit)s))
        RETURNING id, event_id, payload, created_at
    ),
    moved AS (
        INSERT INTO webhook_tenant_outbox (id, event_id, payload, created_at) SELECT * FROM batch
    )
    SELECT max(id) FROM batch
"""
_MARK_BATCH: Final = """
    UPDATE webhook_events SET sealed_by = 'fan-out'
     WHERE id = ANY (ARRAY(
           SELECT o.event_id FROM webhook_tenant_outbox o
            WHERE o.event_id > %(after)s
              AND (SELECT e.sealed_by IS NULL FROM webhook_events e WHERE e.id = o.event_id)
            ORDER BY o.event_id LIMIT %(limit)s))
    RETURNING id
"""


def upgrade() -> None:
    """Programs of 0.8.0 keep running."""
    conn = execute_sql("0146_forward_outbox.sql")
    conn.commit()
    after: int | None = 0
    while after is not None:
        after = run_transaction_with_retries(conn, partial(_move_batch, conn, after))
    marked = [UUID(int=0)]
    while marked:
        params = {"after": max(marked), "limit": _BATCH_SIZE}
        marked = run_transaction_with_retries(
            conn, partial(fetch_column, conn, _MARK_BATCH, params)
        )
    execute_sql("0146_events.sql")


def _move_batch(conn: Connection[Any], after: int) -> int | None:
    """Move the next rows and return the last position, or None at the end."""
    conn.execute(_HOLD_FAN_OUT)
    last: int | None = fetch_value(conn, _MOVE_BATCH, {"after": after, "limit": _BATCH_SIZE})
    return last

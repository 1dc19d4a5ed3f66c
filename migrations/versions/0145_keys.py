"""One table of idempotency keys: the tenants' table takes in the others, and then their name.

A trigger repeats every change to the keys without a tenant, so the tables agree once those that
were there before are copied.

Locks: SHARE ROW EXCLUSIVE on those keys, to add the trigger. Then the rows of one batch at a time,
which blocks no publisher. Then ACCESS EXCLUSIVE on both tables and the publishing settings, for
catalog changes.
"""

from functools import partial
from typing import Any, Final

from psycopg import Connection, sql

from fencepost.store.installation.ddl import run_transaction_with_retries
from fencepost.store.rows import fetch_value
from fencepost.store.schema import build_indexes, execute_in_views, execute_sql

revision = "0145"
down_revision = "0144"

_BATCH_SIZE: Final = 2000
# The function's comment has the position, for a repeat after an interruption. Every login can read
# comments, so it names the event and not its key. If that has expired, the copy begins again.
_READ_POSITION: Final = """
    SELECT coalesce(max(idempotency_key), '') FROM webhook_events
     WHERE id = obj_description('webhook_mirror_key'::regproc, 'pg_proc')::uuid
"""
_SAVE_POSITION: Final = sql.SQL("COMMENT ON FUNCTION webhook_mirror_key IS {}")
# The lock makes a change to one of these keys wait until its trigger can find the copy.
_COPY_BATCH: Final = """
    WITH
    batch AS MATERIALIZED (
        SELECT key, event_id, mac FROM webhook_idempotency_keys
         WHERE key > %(after)s ORDER BY key LIMIT %(limit)s FOR SHARE
    ),
    copied AS (
        INSERT INTO webhook_tenant_idempotency_keys (key, tenant, event_id, mac)
        SELECT key, '', event_id, mac FROM batch ON CONFLICT DO NOTHING
    )
    SELECT key, event_id::text FROM batch ORDER BY key DESC LIMIT 1
"""


def upgrade() -> None:
    """Programs of 0.8.0 keep running."""
    conn = execute_sql()
    build_indexes(conn, "0145_key_index.sql")
    execute_sql("0145_mirror_keys.sql")
    after = fetch_value(conn, _READ_POSITION)
    conn.commit()
    while after is not None:
        after = run_transaction_with_retries(conn, partial(_copy_batch, conn, after))
    execute_sql("0145_lock_keys.sql")
    execute_in_views("0145_former_key_views.sql")
    execute_sql("0145_merge_keys.sql", "0145_publishing.sql")
    execute_in_views("0145_key_views.sql")


def _copy_batch(conn: Connection[Any], after: str) -> str | None:
    """Copy the next keys and return the last of them, or None at the end."""
    params = {"after": after, "limit": _BATCH_SIZE}
    last = conn.execute(_COPY_BATCH, params, prepare=False).fetchone()
    if last is None:
        return None
    key, event_id = last
    conn.execute(_SAVE_POSITION.format(event_id))
    return str(key)

"""The index of the deliveries of tests, alerts and notices, which statistics subtract.

Locks: SHARE UPDATE EXCLUSIVE on deliveries, which blocks neither reads nor writes; SHARE if there
are none. The build waits up to 30 seconds for each older transaction.
"""

from fencepost.store.lists import fetch_value
from fencepost.store.schema import execute_sql

revision = "0066"
down_revision = "0065"

_INDEX = "webhook_deliveries_own ON webhook_deliveries (id) WHERE event_type LIKE 'fencepost.%'"


def upgrade() -> None:
    """Build the index outside a transaction."""
    conn = execute_sql()
    conn.commit()
    conn.autocommit = True
    try:
        # A new installation need not wait for the application's transactions.
        size = fetch_value(conn, "SELECT pg_relation_size('webhook_deliveries')")
        how, wait = ("CONCURRENTLY", "30s") if size else ("", "2s")
        conn.execute("SELECT set_config('lock_timeout', %s, false)", (wait,))
        conn.execute(f"DROP INDEX {how} IF EXISTS webhook_deliveries_own".encode())  # a failed one
        conn.execute(f"CREATE INDEX {how} {_INDEX}".encode())
    finally:
        if not conn.closed:
            conn.autocommit = False

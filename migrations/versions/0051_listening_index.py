"""The index by which `fencepost listen` finds new events. It is empty until somebody listens.

Locks: SHARE UPDATE EXCLUSIVE on events, which blocks neither reads nor writes; SHARE if there are
none. The build waits up to 30 seconds for each older transaction.
"""

from fencepost.store.rows import fetch_value
from fencepost.store.schema import execute_sql

revision = "0051"
down_revision = "0050"

_INDEX = "webhook_events_written ON webhook_events (written_in, id) WHERE written_in IS NOT NULL"


def upgrade() -> None:
    """Build the index outside a transaction."""
    conn = execute_sql()
    conn.commit()
    conn.autocommit = True
    try:
        # A new installation need not wait for the application's transactions.
        size = fetch_value(conn, "SELECT pg_relation_size('webhook_events')")
        how, wait = ("CONCURRENTLY", "30s") if size else ("", "2s")
        conn.execute("SELECT set_config('lock_timeout', %s, false)", (wait,))
        conn.execute(f"DROP INDEX {how} IF EXISTS webhook_events_written".encode())  # a failed one
        conn.execute(f"CREATE INDEX {how} {_INDEX}".encode())
    finally:
        if not conn.closed:
            conn.autocommit = False

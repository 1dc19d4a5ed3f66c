"""A replay follows what is sent: it gets a queue, and each of its parts counts its own outcomes.

Locks: ACCESS EXCLUSIVE on replays, their parts and their outcomes, for catalog changes. Then the
parts of one replay at a time. Then SHARE ROW EXCLUSIVE on deliveries, to add a trigger.
"""

from typing import Final

from fencepost.store.rows import fetch_column, fetch_value
from fencepost.store.schema import execute_sql

revision = "0142"
down_revision = "0141"

_HAS_QUEUE: Final = "SELECT to_regclass('webhook_replay_queue') IS NOT NULL"
_LIST_STARTED: Final = "SELECT id FROM webhook_replays WHERE started_at IS NOT NULL"


def upgrade() -> None:
    """Workers of 0.8.0 leave the new columns alone. 0144 adds what they count meanwhile."""
    conn = execute_sql()
    if not fetch_value(conn, _HAS_QUEUE):  # else this is a repeat, after an interruption
        execute_sql("0142_replays.sql")
    for replay_id in fetch_column(conn, _LIST_STARTED):
        conn.commit()
        execute_sql().execute("SELECT webhook_count_replay_parts(%s)", (replay_id,))
    conn.commit()
    execute_sql("0142_dead_letters.sql")

"""Counts the outcomes of replays, and those of the deliveries of the days that are still whole.

It counts the trail rows that the rollups had counted at 0143. Workers of this release count all
later ones, however long those of 0.8.0 go on, so the last step has none to count.

Locks: the parts of one replay at a time. Then the removal of a tenant waits for one batch at most.
Then SHARE ROW EXCLUSIVE on deliveries, to add a trigger.
"""

from typing import Final

from psycopg import sql

from fencepost.store.rows import fetch_column, fetch_value
from fencepost.store.schema import execute_sql

revision = "0144"
down_revision = "0143"

_LIST_STARTED_REPLAYS: Final = "SELECT id FROM webhook_replays WHERE started_at IS NOT NULL"
# The table's comment has the last delivery that was counted, for a repeat after an interruption.
_READ_POSITION: Final = """
    SELECT coalesce(obj_description('webhook_outcomes'::regclass, 'pg_class')::uuid,
                    fencepost_uuid7_floor(outcomes_since))
      FROM webhook_rollup_progress
"""
_SAVE_POSITION: Final = sql.SQL("COMMENT ON TABLE webhook_outcomes IS {}")
_FIND_BATCH_END: Final = """
    SELECT id FROM (SELECT id FROM webhook_deliveries WHERE id > %(after)s ORDER BY id LIMIT 5000) d
     ORDER BY id DESC LIMIT 1
"""
# Rows from before begun_at may have the transaction ids of another cluster.
_COUNT_BATCH: Final = """
    SELECT webhook_count_outcomes(array_agg(a.delivery_id), array_agg(a.seq), array_agg(a.state))
      FROM webhook_delivery_attempts a, webhook_rollup_progress p
     WHERE a.delivery_id > %(after)s AND a.delivery_id <= %(last)s
       AND (a.seq = 1 OR a.state IN ('DELIVERED', 'DLQ'))
       AND (a.created_at < p.begun_at OR a.written_in IS NULL
            OR a.written_in < p.outcomes_upto AND a.written_in <> ALL (p.outcomes_pending))
"""


def upgrade() -> None:
    """Programs of 0.8.0 keep running."""
    conn = execute_sql()
    for replay_id in fetch_column(conn, _LIST_STARTED_REPLAYS):
        execute_sql().execute("SELECT webhook_count_replay_parts(%s)", (replay_id,))
        conn.commit()
    _count_deliveries()
    conn.commit()
    execute_sql("0144_dead_letters.sql")
    conn.execute(_SAVE_POSITION.format(None))


def _count_deliveries() -> None:
    """Retention goes on deleting, so the whole days are looked for again at the end."""
    conn = execute_sql("0141_recreated.sql", "0144_whole_days.sql")
    after = fetch_value(conn, _READ_POSITION)
    while last := fetch_value(conn, _FIND_BATCH_END, {"after": after}):
        conn.commit()
        execute_sql().execute(_COUNT_BATCH, {"after": after, "last": last}, prepare=False)
        conn.execute(_SAVE_POSITION.format(str(last)))
        after = last
    execute_sql("0144_whole_days.sql")

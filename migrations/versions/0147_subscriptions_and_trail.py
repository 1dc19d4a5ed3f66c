"""Fills the successors of three columns of subscriptions, and merges a partitioned trail.

Locks: ACCESS EXCLUSIVE on a partitioned trail, for catalog changes. Then a thousand of its
deliveries at a time, against deletion. The same on subscriptions, and a thousand of those.
"""

from typing import Final
from uuid import UUID

from psycopg import sql

from fencepost.errors import SchemaError
from fencepost.store.repairs import list_partitions
from fencepost.store.rows import fetch_column, fetch_value
from fencepost.store.schema import execute_sql

revision = "0147"
down_revision = "0146"

_IS_TRAIL_PARTITIONED: Final = """
    SELECT relkind = 'p' FROM pg_class WHERE oid = 'webhook_delivery_attempts'::regclass
"""
# Somebody else's publications, triggers and views, which would be lost with the partitioned table.
_LIST_DEPENDENTS: Final = """
    SELECT o.name
      FROM pg_class t
     CROSS JOIN LATERAL (
           SELECT 'publication ' || p.pubname
             FROM pg_publication_rel r JOIN pg_publication p ON p.oid = r.prpubid
            WHERE r.prrelid = t.oid
           UNION
           SELECT 'trigger ' || g.tgname FROM pg_trigger g
            WHERE g.tgrelid = t.oid AND g.tgname !~ '^webhook_trail_' AND NOT g.tgisinternal
           UNION
           SELECT 'view ' || v.oid::regclass
             FROM pg_depend d
             JOIN pg_rewrite r ON r.oid = d.objid AND d.classid = 'pg_rewrite'::regclass
             JOIN pg_class v ON v.oid = r.ev_class
            WHERE d.refobjid = t.oid AND v.relowner <> t.relowner) AS o(name)
     WHERE t.oid = 'webhook_delivery_attempts'::regclass
"""
_LIST_NEXT_DELIVERIES: Final = sql.SQL("""
    SELECT DISTINCT delivery_id FROM {day} WHERE delivery_id > %(after)s ORDER BY 1 LIMIT 1000
""")
# Retention deletes a delivery and then its trail, and would miss rows that moved at that moment.
_KEEP_DELIVERIES: Final = """
    SELECT FROM webhook_deliveries WHERE id = ANY (%(ids)s) ORDER BY id FOR KEY SHARE
"""
_MOVE_TRAILS: Final = sql.SQL("""
    WITH moved AS (DELETE FROM {day} WHERE delivery_id = ANY (%(ids)s) RETURNING *)
    INSERT INTO webhook_delivery_attempts SELECT * FROM moved
""")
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
    """Programs of 0.8.0 keep running."""
    _merge_trail()
    _fill_subscriptions()


def _merge_trail() -> None:
    """Only a database from before 0.5.0 has rows in daily partitions."""
    conn = execute_sql()
    if fetch_value(conn, _IS_TRAIL_PARTITIONED):
        if dependents := fetch_column(conn, _LIST_DEPENDENTS):
            raise SchemaError(
                "The migration replaces the partitioned table webhook_delivery_attempts, which is"
                f" used by your {', '.join(dependents)}. Remove that use, run `fencepost migrate`"
                " again, and then restore it."
            )
        execute_sql("0147_trail.sql")
    for name in list_partitions(conn):
        conn.commit()
        _move_day(sql.SQL(name))
    conn.commit()


def _move_day(day: sql.SQL) -> None:
    conn, after = execute_sql(), UUID(int=0)
    while ids := fetch_column(conn, _LIST_NEXT_DELIVERIES.format(day=day), {"after": after}):
        conn.execute(_KEEP_DELIVERIES, {"ids": ids}, prepare=False)
        conn.execute(_MOVE_TRAILS.format(day=day), {"ids": ids}, prepare=False)
        conn.commit()
        conn, after = execute_sql(), ids[-1]
    conn.execute(sql.SQL("DROP TABLE {}").format(day))


def _fill_subscriptions() -> None:
    """A trigger follows the changes that 0.8.0 makes from here on."""
    conn = execute_sql("0147_subscriptions.sql")
    after: UUID | None = UUID(int=0)
    while after:
        conn.commit()
        after = fetch_value(execute_sql(), _FILL_BATCH, {"after": after})
    execute_sql("0147_subscription_checks.sql")

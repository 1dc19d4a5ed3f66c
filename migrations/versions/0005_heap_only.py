"""Indexes without the state column, so that an attempt is a heap-only update.

Stop workers of the previous release first: they cannot use these indexes and would be slow.

Locks: ACCESS EXCLUSIVE on deliveries throughout, while the table is read for the new guard and five
partial indexes.
"""

from fencepost.store.schema import execute_sql

revision = "0005"
down_revision = "0004"


def upgrade() -> None:
    """Rebuild the indexes and add the guards that they rely on."""
    execute_sql("0005_heap_only.sql", "0001_state_checks.sql", "0001_state_triggers.sql")

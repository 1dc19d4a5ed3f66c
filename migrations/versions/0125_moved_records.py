"""The audit log's limit spares the records of deliveries that may have moved to another node.

Locks: none on tables.
"""

from fencepost.store.schema import execute_sql

revision = "0125"
down_revision = "0124"


def upgrade() -> None:
    """No row is rewritten or deleted."""
    execute_sql("0125_moved_records.sql")

"""Logical replication can copy every table, and a subscriber can take over.

Locks: ACCESS EXCLUSIVE on two small tables of the workers; SHARE ROW EXCLUSIVE on deliveries,
fenced writes and the audit log.
"""

from fencepost.store.schema import execute_sql

revision = "0089"
down_revision = "0088"


def upgrade() -> None:
    """Add the missing primary keys, and teach the triggers about subscribers."""
    execute_sql("0089_replication.sql")

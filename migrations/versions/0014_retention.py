"""Retention: functions that delete old, finished data, and a row for their progress.

Locks: none on existing tables.
"""

from fencepost.store.schema import execute_sql

revision = "0014"
down_revision = "0013"


def upgrade() -> None:
    """Create the functions that workers call."""
    execute_sql("0014_retention.sql")

"""A relay reports its position, and what it has found in its source's table.

Locks: ACCESS EXCLUSIVE on sources, for a moment.
"""

from fencepost.store.schema import execute_sql

revision = "0113"
down_revision = "0112"


def upgrade() -> None:
    """No row is rewritten."""
    execute_sql("0113_source_reports.sql")

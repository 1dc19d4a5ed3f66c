"""What lasts and should not, and a door for the events that tell of it.

Locks: ACCESS EXCLUSIVE on the workers, for a catalog change.

Revision ID: 0020
"""

from __future__ import annotations

from fencepost.store.schema import execute_sql

revision = "0020"
down_revision = "0019"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Add two small tables, a function, and a column beside the heartbeat."""
    execute_sql("0020_alerts.sql")

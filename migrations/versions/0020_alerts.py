"""Alerts, and a function that publishes their events.

Locks: ACCESS EXCLUSIVE on the workers, for a catalog change.
"""

from fencepost.store.schema import execute_sql

revision = "0020"
down_revision = "0019"


def upgrade() -> None:
    """Add two small tables, a function and a worker column."""
    execute_sql("0020_alerts.sql")

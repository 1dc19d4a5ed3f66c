"""The subscriptions that each worker has slowed down.

Locks: SHARE ROW EXCLUSIVE on webhook_workers, for a catalog change.
"""

from fencepost.store.schema import execute_in_views, execute_sql

revision = "0042"
down_revision = "0041"


def upgrade() -> None:
    """Create the table and its views."""
    execute_sql("0042_slowdowns.sql")
    execute_in_views("0042_slowdown_views.sql")

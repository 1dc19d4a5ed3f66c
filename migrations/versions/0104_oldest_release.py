"""Programs of 0.5.0 become the oldest that can run.

Locks: ACCESS EXCLUSIVE on incidents, for a catalog change and while those that are open are
updated.
"""

from fencepost.store.schema import execute_in_views, execute_sql

revision = "0104"
down_revision = "0103"


def upgrade() -> None:
    """Stop serving 0.4.0, convert what it left behind, and drop what 0.5.0 does not use."""
    execute_sql("0104_oldest_release.sql", "0104_leftovers.sql", "0104_fleet_copies.sql")
    execute_in_views("0104_recoveries.sql")

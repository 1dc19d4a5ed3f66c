"""Workers sum the recent minutes of all subscriptions by the half hour.

Locks: ACCESS EXCLUSIVE on webhook_rollup_progress and webhook_rollup_sums, which is not scanned.
SHARE ROW EXCLUSIVE on webhook_rollups.
"""

from fencepost.store.schema import execute_sql

revision = "0078"
down_revision = "0077"


def upgrade() -> None:
    """Allow the new length, and note how far it has been summed."""
    execute_sql("0078_half_hours.sql")

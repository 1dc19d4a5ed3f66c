"""All-time totals that survive the expiry of rollups.

Locks: SHARE ROW EXCLUSIVE on the rollups, for a trigger.
"""

from fencepost.store.schema import execute_sql

revision = "0016"
down_revision = "0015"


def upgrade() -> None:
    """Add the totals, starting at zero."""
    execute_sql("0016_totals.sql")

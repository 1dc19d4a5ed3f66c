"""Bulk replays split by subscription, with outcome counts.

Unfinished replays have no parts, so they end as FAILED and must be drafted again.

Locks: ACCESS EXCLUSIVE on replays and SHARE ROW EXCLUSIVE on deliveries, for catalog changes.
"""

from fencepost.store.schema import execute_sql

revision = "0008"
down_revision = "0007"


def upgrade() -> None:
    """Add the parts, the counts, and the trigger that feeds them."""
    execute_sql("0008_replays.sql")

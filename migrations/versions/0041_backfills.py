"""Backfills, and the limit on a tenant's replays.

Locks: SHARE on the audit log while it is read for a small index.
"""

from fencepost.store.schema import execute_in_views, execute_sql

revision = "0041"
down_revision = "0040"


def upgrade() -> None:
    """Add the view of events to backfill, also for tenants."""
    execute_sql("0041_backfills.sql")
    execute_in_views("0041_backfill_views.sql")

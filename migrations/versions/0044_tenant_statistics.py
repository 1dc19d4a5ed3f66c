"""Planner statistics for a tenant's pages, which the next ANALYZE fills.

Locks: SHARE UPDATE EXCLUSIVE on deliveries, which blocks neither reads nor writes.
"""

from fencepost.store.schema import execute_sql

revision = "0044"
down_revision = "0043"


def upgrade() -> None:
    """Declare the statistics."""
    execute_sql("0044_tenant_statistics.sql")

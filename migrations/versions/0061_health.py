"""What a subscription's health needs beyond the statistics: holds, recoveries and obstacles.

Locks: none that blocks reads or writes.
"""

from fencepost.store.schema import execute_in_views, execute_sql

revision = "0061"
down_revision = "0060"


def upgrade() -> None:
    """Create the tables and views."""
    execute_sql("0061_health.sql")
    execute_in_views("0061_health_views.sql")

"""A view by which health tells that deliveries wait for an edit to reach their node.

Locks: none that blocks reads or writes.
"""

from fencepost.store.schema import execute_in_views, execute_sql

revision = "0065"
down_revision = "0064"


def upgrade() -> None:
    """Create the view, also for tenants."""
    execute_sql("0065_nodes_behind.sql")
    execute_in_views("0065_nodes_behind_views.sql")

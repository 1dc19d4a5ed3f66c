"""A view by which health knows of subscriptions that have not reached their node.

Locks: none that blocks reads or writes.
"""

from fencepost.store.schema import execute_in_views, execute_sql

revision = "0069"
down_revision = "0068"


def upgrade() -> None:
    """Create the view, also for tenants."""
    execute_sql("0069_absent_subscriptions.sql")
    execute_in_views("0069_absent_subscription_views.sql")

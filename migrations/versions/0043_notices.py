"""Notices to customers whose endpoint is paused or failing.

Locks: ACCESS SHARE on webhook_subscriptions.
"""

from fencepost.store.schema import execute_sql

revision = "0043"
down_revision = "0042"


def upgrade() -> None:
    """Create their table and the function that publishes them."""
    execute_sql("0043_notices.sql")

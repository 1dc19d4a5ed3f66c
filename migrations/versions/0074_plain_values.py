"""Limits and bulk actions are stored as they are.

Locks: ACCESS EXCLUSIVE on subscriptions, for catalog changes, and on bulk actions, which are
rewritten.
"""

from fencepost.store.schema import execute_sql

revision = "0074"
down_revision = "0073"


def upgrade() -> None:
    """Remove the triggers that kept workers of 0.2 away."""
    execute_sql("0074_plain_limits.sql", "0074_plain_bulk_actions.sql")

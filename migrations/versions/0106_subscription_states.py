"""A subscription stores why it was stopped as a code, and the periods in which it was off.

Locks: ACCESS EXCLUSIVE on subscriptions and their view. The rows of those that are paused, or were
off, are rewritten.
"""

from fencepost.store.schema import execute_in_views, execute_sql

revision = "0106"
down_revision = "0105"


def upgrade() -> None:
    """Add the columns and fill them. Triggers keep them for programs of 0.5.0."""
    execute_sql("0106_subscription_states.sql")
    execute_in_views("0073_worker_revision_views.sql")

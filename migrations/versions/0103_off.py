"""A subscription can be turned off: it is then paused, and matches no event.

Locks: ACCESS EXCLUSIVE on subscriptions and their view, for catalog changes.
"""

from fencepost.store.schema import execute_in_views, execute_sql

revision = "0103"
down_revision = "0102"


def upgrade() -> None:
    """Add the columns and their trigger. Programs of 0.4.0 see a pause, and may resume it."""
    execute_sql("0103_off.sql")
    execute_in_views("0073_worker_revision_views.sql")

"""Programs of 0.6.0 become the oldest that can run.

Locks: ACCESS EXCLUSIVE on subscriptions, incidents and workers, for a catalog change.
"""

from fencepost.store.schema import execute_in_views, execute_sql

revision = "0126"
down_revision = "0125"


def upgrade() -> None:
    """Stop serving 0.5.0, convert what it left behind, and drop what 0.6.0 does not use."""
    execute_sql("0126_oldest_release.sql")
    execute_in_views("0126_failing_subscriptions.sql")

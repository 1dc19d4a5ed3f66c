"""Programs of 0.4.0 become the oldest that can run.

Locks: ACCESS EXCLUSIVE on subscriptions, for a catalog change.
"""

from fencepost.store.schema import execute_sql

revision = "0086"
down_revision = "0085"


def upgrade() -> None:
    """Stop serving 0.3.0, and remove what did that at the first use of a newer feature."""
    execute_sql("0086_oldest_release.sql")

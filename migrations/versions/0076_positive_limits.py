"""A limit is positive.

Locks: ACCESS EXCLUSIVE on subscriptions, which are read once.
"""

from fencepost.store.schema import execute_sql

revision = "0076"
down_revision = "0075"


def upgrade() -> None:
    """Add the check."""
    execute_sql("0076_positive_limits.sql")

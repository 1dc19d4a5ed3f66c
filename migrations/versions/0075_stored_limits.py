"""The limits that were stored negated.

Locks: the rows of those subscriptions. Claims and fan-out do not wait for them.
"""

from fencepost.store.schema import execute_sql

revision = "0075"
down_revision = "0074"


def upgrade() -> None:
    """Convert them."""
    execute_sql("0075_stored_limits.sql", "0075_direct_leases.sql")

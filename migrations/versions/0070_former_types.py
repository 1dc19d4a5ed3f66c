"""Events are matched with the types that a subscription had when they were published.

Locks: ACCESS EXCLUSIVE on subscriptions, which are read once for an index that starts out empty.
"""

from fencepost.store.schema import execute_sql

revision = "0070"
down_revision = "0069"


def upgrade() -> None:
    """Keep each subscription's former types, and use them in the direct fan-out."""
    execute_sql("0070_former_types.sql", "0070_direct_leases.sql")

"""Events are matched with the types that a subscription had when they were published.

Locks: ACCESS EXCLUSIVE on subscriptions, which are read once for an index that starts out empty.
"""

from fencepost.store.schema import execute_sql

revision = "0067"
down_revision = "0066"


def upgrade() -> None:
    """Keep former types."""
    execute_sql("0067_former_types.sql")

"""Events whose schema check is still to come.

Locks: SHARE ROW EXCLUSIVE on events, for the foreign key.
"""

from fencepost.store.schema import execute_sql

revision = "0062"
down_revision = "0061"


def upgrade() -> None:
    """Add the queue of schema checks."""
    execute_sql("0062_unchecked_events.sql")

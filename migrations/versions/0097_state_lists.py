"""The guards take their lists of states from a function, so that a statement on one row costs less.

Locks: ACCESS EXCLUSIVE on deliveries and the trail, for catalog changes. No row is read.
"""

from fencepost.store.schema import execute_sql, state_lists

revision = "0097"
down_revision = "0096"


def upgrade() -> None:
    """Add the function, and make the guards call it."""
    execute_sql().execute(state_lists())
    execute_sql("0097_guards.sql")

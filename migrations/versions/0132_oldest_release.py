"""Programs of 0.7.0 become the oldest that can run.

Locks: ACCESS EXCLUSIVE on incidents, for a catalog change.
"""

from fencepost.store.schema import execute_sql

revision = "0132"
down_revision = "0131"


def upgrade() -> None:
    """Stop serving 0.6.0, and drop the trigger that only its workers needed."""
    execute_sql("0132_oldest_release.sql")

"""Deleting stored answers when they expire, and when their tenant is removed.

Locks: SHARE ROW EXCLUSIVE on tenants, for a catalog change.
"""

from fencepost.store.schema import execute_sql

revision = "0068"
down_revision = "0067"


def upgrade() -> None:
    """Add the workers' right and the trigger."""
    execute_sql("0068_answer_removal.sql")

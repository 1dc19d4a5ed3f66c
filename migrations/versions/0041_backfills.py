"""Backfills.

Locks: none.
"""

from fencepost.store.schema import execute_sql

revision = "0041"
down_revision = "0040"


def upgrade() -> None:
    """Apply the revision."""
    execute_sql("0041_backfills.sql")

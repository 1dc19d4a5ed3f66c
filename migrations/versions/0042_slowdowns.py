"""Slowdowns.

Locks: none.
"""

from fencepost.store.schema import execute_sql

revision = "0042"
down_revision = "0041"


def upgrade() -> None:
    """Apply the revision."""
    execute_sql("0042_slowdowns.sql")

"""Notices.

Locks: none.
"""

from fencepost.store.schema import execute_sql

revision = "0043"
down_revision = "0042"


def upgrade() -> None:
    """Apply the revision."""
    execute_sql("0043_notices.sql")

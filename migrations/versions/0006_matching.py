"""Two indexes by which an event finds the subscriptions that want it.

Locks: SHARE on subscriptions, while their few rows are read.

Revision ID: 0006
"""

from __future__ import annotations

from fencepost.store.schema import execute_sql

revision = "0006"
down_revision = "0005"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Add the function and the indexes."""
    execute_sql("0006_matching.sql")

"""The doorbell, whose mark is a sequence, which no snapshot hides.

Locks: SHARE ROW EXCLUSIVE on the outbox, for the length of a catalog change.

Revision ID: 0003
"""

from __future__ import annotations

from fencepost.store.schema import execute_sql

revision = "0003"
down_revision = "0002"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Hang up the bell."""
    execute_sql("0003_doorbell.sql")

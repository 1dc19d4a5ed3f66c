"""The figures of the last minutes by their time.

Locks: SHARE on the rollups while they are read once, about a second for each million; the worker
that writes them waits.

Revision ID: 0012
"""

from __future__ import annotations

from fencepost.store.schema import execute_sql

revision = "0012"
down_revision = "0011"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Add the index."""
    execute_sql("0012_minutes.sql")

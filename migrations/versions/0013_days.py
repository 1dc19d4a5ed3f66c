"""Days of the figures, besides their hours.

Locks: ACCESS EXCLUSIVE on the rollups and their progress, for catalog changes; nothing is read.

Revision ID: 0013
"""

from __future__ import annotations

from fencepost.store.schema import execute_sql

revision = "0013"
down_revision = "0012"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Let days be kept, and add up none: a worker does, one after another."""
    execute_sql("0013_days.sql")

"""Days, weeks and four weeks of the figures.

Locks: ACCESS EXCLUSIVE on the rollups and their progress, for catalog changes.

Revision ID: 0022
"""

from __future__ import annotations

from fencepost.store.schema import execute_sql

revision = "0022"
down_revision = "0021"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Add a table, and have a worker fill it."""
    execute_sql("0022_stretches.sql")

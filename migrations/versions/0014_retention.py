"""Functions that delete what is finished and old, and a row that says how far they are.

Locks: none on tables that are there.

Revision ID: 0014
"""

from __future__ import annotations

from fencepost.store.schema import execute_sql

revision = "0014"
down_revision = "0013"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Make the functions; workers call them."""
    execute_sql("0014_retention.sql")

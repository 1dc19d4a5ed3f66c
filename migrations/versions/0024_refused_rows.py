"""A table for rows that the database refuses to write.

Locks: none on existing tables.

Revision ID: 0024
"""

from __future__ import annotations

from fencepost.store.schema import execute_sql

revision = "0024"
down_revision = "0023"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Create it."""
    execute_sql("0024_refused_rows.sql")

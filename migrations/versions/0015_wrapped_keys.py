"""Keys that AWS KMS wraps, for programs to find.

Locks: none on what is there.

Revision ID: 0015
"""

from __future__ import annotations

from fencepost.store.schema import execute_sql

revision = "0015"
down_revision = "0014"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Add the table, and the door through which producers read their part of it."""
    execute_sql("0015_wrapped_keys.sql")

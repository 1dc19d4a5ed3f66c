"""An index of the subscriptions' names.

Locks: SHARE on the subscriptions, while the index is built.

Revision ID: 0023
"""

from __future__ import annotations

from fencepost.store.schema import execute_sql

revision = "0023"
down_revision = "0022"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Build it."""
    execute_sql("0023_names.sql")

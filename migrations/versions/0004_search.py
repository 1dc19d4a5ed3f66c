"""Idempotency keys in the order of their bytes, so that search finds them by their beginning.

Locks: ACCESS EXCLUSIVE on the idempotency keys while their index is built anew, about a second
for each million of them; publishing with a key waits for it.

Revision ID: 0004
"""

from __future__ import annotations

from fencepost.store.schema import execute_sql

revision = "0004"
down_revision = "0003"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Change the collation of the key."""
    execute_sql("0004_search.sql")

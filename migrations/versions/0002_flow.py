"""Limits that hold over all workers, and ordered subscriptions.

Locks: ACCESS EXCLUSIVE on deliveries and subscriptions for catalog changes, and SHARE on
deliveries while the two partial indexes are built: they hold few rows, and read the table once.

Revision ID: 0002
"""

from __future__ import annotations

from fencepost.store.schema import execute_sql

revision = "0002"
down_revision = "0001"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Add the flow rows, the order and their indexes."""
    execute_sql("0002_flow.sql")

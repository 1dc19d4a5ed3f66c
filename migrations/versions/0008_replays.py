"""Bulk replays by subscription, and counts of what became of them.

A replay that has not ended yet ends as FAILED: it has no parts to go on with. Draft it again.

Locks: ACCESS EXCLUSIVE on replays and SHARE ROW EXCLUSIVE on deliveries, for catalog changes.

Revision ID: 0008
"""

from __future__ import annotations

from fencepost.store.schema import execute_sql

revision = "0008"
down_revision = "0007"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Add the parts, the counts, and the trigger that feeds them."""
    execute_sql("0008_replays.sql")

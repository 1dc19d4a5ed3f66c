"""Totals that outlive the figures that they were added up from.

Locks: SHARE ROW EXCLUSIVE on the rollups, for a trigger.

Revision ID: 0016
"""

from __future__ import annotations

from fencepost.store.schema import execute_sql

revision = "0016"
down_revision = "0015"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Begin with nothing forgotten."""
    execute_sql("0016_totals.sql")

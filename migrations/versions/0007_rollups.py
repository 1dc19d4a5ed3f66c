"""Figures by the minute, kept by the worker.

Figures begin with this revision: what the trail held before is not counted.

Locks: ACCESS EXCLUSIVE on the trail for catalog changes, and SHARE while an index is built that
reads it once: writers wait, about ten seconds for ten gigabytes.

Revision ID: 0007
"""

from __future__ import annotations

from fencepost.store.schema import execute_sql

revision = "0007"
down_revision = "0006"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Add the figures, and what finds the rows that are not in them yet."""
    execute_sql("0007_rollups.sql")

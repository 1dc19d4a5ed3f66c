"""Dead letters by what they died of, and bulk discards.

Locks: SHARE on deliveries while an index is built that reads the table once: writers wait, about
ten seconds for ten gigabytes.

Revision ID: 0009
"""

from __future__ import annotations

from fencepost.store.schema import execute_sql

revision = "0009"
down_revision = "0008"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Add the counts and what they are counted by, and the bulk discards."""
    execute_sql("0009_dead_letters.sql")

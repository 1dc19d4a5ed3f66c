"""What waits for a key, and workers that wait for theirs.

Locks: ACCESS EXCLUSIVE on the workers, for a catalog change.

Revision ID: 0018
"""

from __future__ import annotations

from fencepost.store.schema import execute_sql

revision = "0018"
down_revision = "0017"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Add a small table, and two columns beside the heartbeat."""
    execute_sql("0018_keyless.sql")

"""Publishing JSON in SQL, and event types with hyphens, colons and slashes.

Locks: ACCESS EXCLUSIVE on the events, for a catalog change.

Revision ID: 0026
"""

from __future__ import annotations

from fencepost.store.schema import execute_sql

revision = "0026"
down_revision = "0025"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Add two functions, replace one, and widen a constraint."""
    execute_sql("0026_publish_json.sql")

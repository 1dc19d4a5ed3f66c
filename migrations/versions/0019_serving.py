"""Which programs the schema serves, for as long as an upgrade takes.

Locks: ACCESS EXCLUSIVE on the table of the revision, for a catalog change.

Revision ID: 0019
"""

from __future__ import annotations

from fencepost.store.schema import execute_sql

revision = "0019"
down_revision = "0018"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Add a column beside the revision."""
    execute_sql("0019_serving.sql")

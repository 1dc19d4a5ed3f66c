"""How much each worker gets done, beside its heartbeat.

A worker of the release before goes on beside it: it leaves the new columns empty.

Lock: ACCESS EXCLUSIVE on the table of workers, for a catalog change.

Revision ID: 0011
"""

from __future__ import annotations

from fencepost.store.schema import execute_sql

revision = "0011"
down_revision = "0010"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Add the two columns."""
    execute_sql("0011_pace.sql")

"""Indexes that leave the state alone, so that an attempt rewrites none of them.

Workers of the release before find their work without these indexes, slowly: stop them first.

Locks: ACCESS EXCLUSIVE on deliveries from the first change on, while the table is read for
the new guard and five partial indexes.

Revision ID: 0005
"""

from __future__ import annotations

from fencepost.store import schema
from fencepost.store.schema import execute_sql

revision = "0005"
down_revision = "0004"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Build the indexes anew and let the guards say what they rest on."""
    conn = execute_sql("0005_heap_only.sql")
    for statement in schema.statements():
        conn.execute(statement)

"""Everything the first version needs, on an empty schema.

Revision ID: 0001
"""

from __future__ import annotations

from fencepost.store import schema
from fencepost.store.schema import execute_sql

revision = "0001"
down_revision = None
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Make tables, guards, partitions, doors and rights."""
    conn = execute_sql("0001_tables.sql", "0001_guards.sql")
    for statement in schema.statements():
        conn.execute(statement)
    execute_sql("0001_partitions.sql", "0001_publish.sql", "0001_roles.sql")
    conn.execute("SELECT webhook_ensure_partitions()")

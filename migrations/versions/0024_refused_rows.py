"""A table for rows that the database refuses to write.

Locks: none on existing tables.
"""

from fencepost.store.schema import execute_sql

revision = "0024"
down_revision = "0023"


def upgrade() -> None:
    """Create the table."""
    execute_sql("0024_refused_rows.sql")

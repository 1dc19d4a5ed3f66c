"""Publishing by SQL skips blank references.

Locks: none on tables.
"""

from fencepost.store.schema import execute_sql

revision = "0119"
down_revision = "0118"


def upgrade() -> None:
    """Only a function changes."""
    execute_sql("0119_blank_references.sql")

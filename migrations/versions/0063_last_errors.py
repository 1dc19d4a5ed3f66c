"""Reading a delivery's last error.

Locks: none on tables.
"""

from fencepost.store.schema import execute_sql

revision = "0063"
down_revision = "0062"


def upgrade() -> None:
    """Add the function."""
    execute_sql("0063_last_errors.sql")

"""The oldest version that the schema supports, for rolling upgrades.

Locks: ACCESS EXCLUSIVE on the version table, for a catalog change.
"""

from fencepost.store.schema import execute_sql

revision = "0019"
down_revision = "0018"


def upgrade() -> None:
    """Add a column to the version table."""
    execute_sql("0019_serving.sql")

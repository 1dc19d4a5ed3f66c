"""Daily rollups.

Locks: ACCESS EXCLUSIVE on the rollups and their progress, for catalog changes; nothing is read.
"""

from fencepost.store.schema import execute_sql

revision = "0013"
down_revision = "0012"


def upgrade() -> None:
    """Allow daily rows, which a worker fills in later."""
    execute_sql("0013_days.sql")

"""Rollup sums by day, week and four weeks.

Locks: ACCESS EXCLUSIVE on the rollups and their progress, for catalog changes.
"""

from fencepost.store.schema import execute_sql

revision = "0022"
down_revision = "0021"


def upgrade() -> None:
    """Add the table, which a worker fills in later."""
    execute_sql("0022_stretches.sql")

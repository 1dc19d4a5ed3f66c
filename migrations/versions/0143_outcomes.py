"""Deliveries are counted by their outcome.

Locks: ACCESS EXCLUSIVE on the rollups' progress, and SHARE ROW EXCLUSIVE on tenants, for catalog
changes.
"""

from fencepost.store.schema import execute_sql

revision = "0143"
down_revision = "0142"


def upgrade() -> None:
    """Programs of 0.8.0 keep running. 0144 fills the table."""
    execute_sql("0143_outcomes.sql")

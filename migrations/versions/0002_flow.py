"""Limits shared by all workers, and ordered subscriptions.

Locks: ACCESS EXCLUSIVE on deliveries and subscriptions for catalog changes, and SHARE on deliveries
while two small partial indexes are built, which reads the table.
"""

from fencepost.store.schema import execute_sql

revision = "0002"
down_revision = "0001"


def upgrade() -> None:
    """Add the flow rows, the ordering and their indexes."""
    execute_sql("0002_flow.sql")

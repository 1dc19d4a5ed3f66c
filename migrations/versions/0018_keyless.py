"""Tracking of deliveries and workers that are waiting for a key.

Locks: ACCESS EXCLUSIVE on the workers, for a catalog change.
"""

from fencepost.store.schema import execute_sql

revision = "0018"
down_revision = "0017"


def upgrade() -> None:
    """Add a small table and two worker columns."""
    execute_sql("0018_keyless.sql")

"""The database can tell that it was restored from a dump.

Locks: ACCESS EXCLUSIVE on the environment, for a catalog change.
"""

from fencepost.store.schema import execute_sql

revision = "0139"
down_revision = "0138"


def upgrade() -> None:
    """Programs of 0.8.0 keep running."""
    execute_sql("0139_copies.sql")

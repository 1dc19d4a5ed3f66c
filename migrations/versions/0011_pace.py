"""Throughput in the worker heartbeat. Older workers keep running and leave it empty.

Locks: ACCESS EXCLUSIVE on the workers, for a catalog change.
"""

from fencepost.store.schema import execute_sql

revision = "0011"
down_revision = "0010"


def upgrade() -> None:
    """Add the two columns."""
    execute_sql("0011_pace.sql")

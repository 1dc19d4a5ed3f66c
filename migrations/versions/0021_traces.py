"""The trace in which an event was published.

Locks: ACCESS EXCLUSIVE on the events, for a catalog change.
"""

from fencepost.store.schema import execute_sql

revision = "0021"
down_revision = "0020"


def upgrade() -> None:
    """Add a column to events that is filled from the transaction's setting."""
    execute_sql("0021_traces.sql")

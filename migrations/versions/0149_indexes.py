"""Builds the indexes that the last step relies on.

Locks: SHARE UPDATE EXCLUSIVE on each table in turn, which blocks no reader or writer.
"""

from fencepost.store.schema import build_indexes, execute_sql

revision = "0149"
down_revision = "0148"


def upgrade() -> None:
    """Programs of 0.8.0 keep running."""
    conn = execute_sql()
    build_indexes(conn, "0149_subscriptions.sql")

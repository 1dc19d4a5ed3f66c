"""Indexes by which claims pass sleeping retries, and fan-out passes held events.

Locks: SHARE UPDATE EXCLUSIVE, which blocks neither reads nor writes; SHARE on empty tables. A build
waits up to 30 seconds for each older transaction. A rerun keeps the indexes that were finished.
"""

from fencepost.store.schema import build_indexes, execute_sql

revision = "0070"
down_revision = "0069"


def upgrade() -> None:
    """Build the indexes outside a transaction."""
    build_indexes(execute_sql(), "0070_waiting_indexes.sql")

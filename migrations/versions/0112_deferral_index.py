"""Deferred deliveries have an index.

Locks: SHARE UPDATE EXCLUSIVE on deliveries, which blocks neither reads nor writes; SHARE if there
are none. The index build waits up to 30 seconds for each older transaction.
"""

from fencepost.store.schema import build_indexes, execute_sql

revision = "0112"
down_revision = "0111"


def upgrade() -> None:
    """The build reads all deliveries once, and the index starts empty."""
    build_indexes(execute_sql(), "0112_deferral_index.sql")

"""A period's events are found even if their ids have another time, or they are not committed yet.

Locks: SHARE UPDATE EXCLUSIVE on events, which blocks neither reads nor writes; SHARE if there are
none. The index build waits up to 30 seconds for each older transaction.
"""

from fencepost.store.schema import build_indexes, execute_sql

revision = "0109"
down_revision = "0108"


def upgrade() -> None:
    """The index reads all events once, and is usually empty."""
    build_indexes(execute_sql("0109_misdated_events.sql"), "0109_misdated_index.sql")

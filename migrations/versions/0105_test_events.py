"""A test event gets one attempt, reaches a subscription that is off, and heads no queue.

Locks: ACCESS EXCLUSIVE on the view of the queues' heads, for a catalog change. SHARE UPDATE
EXCLUSIVE on deliveries, which blocks neither reads nor writes; SHARE if there are none. The index
build waits up to 30 seconds for each older transaction.
"""

from fencepost.store.schema import build_indexes, execute_sql

revision = "0105"
down_revision = "0104"


def upgrade() -> None:
    """Tests keep their lanes and is_ordered, so workers of 0.5.0 send them in their turn."""
    build_indexes(execute_sql("0105_test_events.sql"), "0105_test_index.sql")

"""The index of the deliveries of tests, alerts and notices, which statistics subtract.

Locks: SHARE UPDATE EXCLUSIVE on deliveries, which blocks neither reads nor writes; SHARE if there
are none. The build waits up to 30 seconds for each older transaction.
"""

from fencepost.store.schema import build_indexes, execute_sql

revision = "0066"
down_revision = "0065"


def upgrade() -> None:
    """Build the index outside a transaction."""
    build_indexes(execute_sql(), "0066_own_deliveries.sql")

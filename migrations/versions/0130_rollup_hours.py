"""The index by which pages find the subscriptions behind a figure of an earlier day.

Locks: SHARE UPDATE EXCLUSIVE on the rollups, which blocks neither reads nor writes; SHARE if there
are none. The build waits up to 30 seconds for each older transaction.
"""

from fencepost.store.schema import build_indexes, execute_sql

revision = "0130"
down_revision = "0129"


def upgrade() -> None:
    """Build the index outside a transaction."""
    build_indexes(execute_sql(), "0130_rollup_hours.sql")

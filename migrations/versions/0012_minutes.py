"""An index of the per-minute rollups by time.

Locks: SHARE on the rollups, about a second per million rows. The worker that writes them waits.
"""

from fencepost.store.schema import execute_sql

revision = "0012"
down_revision = "0011"


def upgrade() -> None:
    """Add the index."""
    execute_sql("0012_minutes.sql")

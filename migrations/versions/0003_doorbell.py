"""Wake-up notifications, tracked in a sequence because sequences ignore snapshots.

Locks: SHARE ROW EXCLUSIVE on the outbox, for a catalog change.
"""

from fencepost.store.schema import execute_sql

revision = "0003"
down_revision = "0002"


def upgrade() -> None:
    """Add the sequence and the trigger."""
    execute_sql("0003_doorbell.sql")

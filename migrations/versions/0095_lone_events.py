"""Publishing one event costs little more than its rows.

Locks: ACCESS EXCLUSIVE on events and both outboxes, for catalog changes. No row is read.
"""

from fencepost.store.schema import execute_sql

revision = "0095"
down_revision = "0094"


def upgrade() -> None:
    """Replace the functions that check and insert events."""
    execute_sql("0095_lone_events.sql")

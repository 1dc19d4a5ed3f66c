"""The relay: sources, the rows that were refused, and events that keep their time in a source.

Locks: ACCESS EXCLUSIVE on events, for catalog changes. No row is read.
"""

from fencepost.store.schema import execute_sql

revision = "0101"
down_revision = "0100"


def upgrade() -> None:
    """Add the tables, and replace the functions that write events and their first trail rows."""
    execute_sql("0101_relay.sql", "0101_relayed_events.sql")

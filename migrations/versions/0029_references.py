"""References, and bulk actions that older workers must leave alone.

Locks: ACCESS EXCLUSIVE on replays and discards, two small tables that are rewritten;
SHARE ROW EXCLUSIVE on webhook_events, for a catalog change.
"""

from fencepost.store.schema import execute_sql

revision = "0029"
down_revision = "0028"


def upgrade() -> None:
    """Add the tables of hashes, and the triggers."""
    execute_sql("0029_references.sql")

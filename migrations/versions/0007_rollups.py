"""Per-minute rollups. Trail rows from before this revision are not counted.

Locks: ACCESS EXCLUSIVE on the trail for catalog changes, and SHARE while an index is built. Writers
wait about ten seconds per ten gigabytes.
"""

from fencepost.store.schema import execute_sql

revision = "0007"
down_revision = "0006"


def upgrade() -> None:
    """Add the rollups and the index that finds uncounted rows."""
    execute_sql("0007_rollups.sql")

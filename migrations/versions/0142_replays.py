"""Each subscription's part of a replay counts its own outcomes, and can pause by itself.

Locks: ACCESS EXCLUSIVE on the parts of replays, for a catalog change.
"""

from fencepost.store.schema import execute_sql

revision = "0142"
down_revision = "0141"


def upgrade() -> None:
    """Workers of 0.8.0 leave the new columns alone."""
    execute_sql("0142_replays.sql")

"""A replay follows what is sent: it gets a queue, and each of its parts counts its own outcomes.

Locks: ACCESS EXCLUSIVE on replays, their parts and their outcomes, for catalog changes.
"""

from fencepost.store.schema import execute_sql

revision = "0142"
down_revision = "0141"


def upgrade() -> None:
    """Workers of 0.8.0 leave the new columns alone. 0144 and 0150 fill them."""
    execute_sql("0142_replays.sql")

"""One statement for the HTTP calls that wait together.

Locks: none on tables.
"""

from fencepost.store.schema import execute_sql

revision = "0045"
down_revision = "0044"


def upgrade() -> None:
    """Create the function that checks their tokens and publishes their events."""
    execute_sql("0045_publish_calls.sql")

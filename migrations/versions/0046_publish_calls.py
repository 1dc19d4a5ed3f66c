"""One statement for the HTTP calls that wait together.

Locks: none on tables.
"""

from fencepost.store.schema import execute_sql

revision = "0046"
down_revision = "0045"


def upgrade() -> None:
    """Create the function that checks their tokens and publishes their events."""
    execute_sql("0046_publish_calls.sql")

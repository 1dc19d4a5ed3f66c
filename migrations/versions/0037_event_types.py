"""Event types.

Locks: none.
"""

from fencepost.store.schema import execute_sql

revision = "0037"
down_revision = "0036"


def upgrade() -> None:
    """Apply the revision."""
    execute_sql("0037_event_types.sql")

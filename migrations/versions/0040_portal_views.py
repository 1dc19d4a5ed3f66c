"""Portal views.

Locks: none.
"""

from fencepost.store.schema import execute_sql

revision = "0040"
down_revision = "0039"


def upgrade() -> None:
    """Apply the revision."""
    execute_sql("0040_portal_views.sql")

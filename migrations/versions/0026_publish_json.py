"""Publishing JSON in SQL, and event types with hyphens, colons and slashes.

Locks: ACCESS EXCLUSIVE on the events, for a catalog change.
"""

from fencepost.store.schema import execute_sql

revision = "0026"
down_revision = "0025"


def upgrade() -> None:
    """Add two functions, replace one, and widen a constraint."""
    execute_sql("0026_publish_json.sql")

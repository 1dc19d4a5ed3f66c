"""References, and bulk actions that older workers must leave alone.

Locks: ACCESS EXCLUSIVE on replays and discards, two small tables that are rewritten.
"""

from fencepost.store.schema import execute_sql

revision = "0029"
down_revision = "0028"


def upgrade() -> None:
    """Apply the revision."""
    execute_sql("0029_references.sql")

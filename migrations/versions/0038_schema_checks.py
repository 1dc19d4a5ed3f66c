"""Schema checks.

Locks: none.
"""

from fencepost.store.schema import execute_sql

revision = "0038"
down_revision = "0037"


def upgrade() -> None:
    """Apply the revision."""
    execute_sql("0038_schema_checks.sql")

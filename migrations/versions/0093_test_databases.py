"""Publishing needs no stored row, and a view shows what a test has published.

Locks: none that block.
"""

from fencepost.store.schema import execute_sql

revision = "0093"
down_revision = "0092"


def upgrade() -> None:
    """Add the view, and give the size limit a default."""
    execute_sql("0093_test_databases.sql")

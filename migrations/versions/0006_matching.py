"""Two indexes for matching events to subscriptions.

Locks: SHARE on subscriptions, while their few rows are read.
"""

from fencepost.store.schema import execute_sql

revision = "0006"
down_revision = "0005"


def upgrade() -> None:
    """Add the function and the indexes."""
    execute_sql("0006_matching.sql")

"""An index of subscription names.

Locks: SHARE on the subscriptions, while the index is built.
"""

from fencepost.store.schema import execute_sql

revision = "0023"
down_revision = "0022"


def upgrade() -> None:
    """Build the index."""
    execute_sql("0023_names.sql")

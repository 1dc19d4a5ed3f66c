"""A subscription can have its own certificate authority.

Locks: ACCESS EXCLUSIVE on subscriptions and their view, for catalog changes.
"""

from fencepost.store.schema import execute_in_views, execute_sql

revision = "0081"
down_revision = "0080"


def upgrade() -> None:
    """Add the column, also to the view, which takes all columns."""
    execute_sql("0081_authorities.sql")
    execute_in_views("0073_worker_revision_views.sql")

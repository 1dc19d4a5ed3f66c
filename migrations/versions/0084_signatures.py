"""More signature schemes, one of them made of parts, and a transformation's content type.

Locks: ACCESS EXCLUSIVE on subscriptions and their view, for catalog changes and one scan.
"""

from fencepost.store.schema import execute_in_views, execute_sql

revision = "0084"
down_revision = "0083"


def upgrade() -> None:
    """Add the columns, also to the view, which takes all columns."""
    execute_sql("0084_signatures.sql")
    execute_in_views("0073_worker_revision_views.sql")

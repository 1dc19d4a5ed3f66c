"""An imported subscription keeps its ids in the sender that it came from.

Locks: ACCESS EXCLUSIVE on subscriptions and their view, for a moment.
"""

from fencepost.store.schema import execute_in_views, execute_sql

revision = "0118"
down_revision = "0117"


def upgrade() -> None:
    """No row is rewritten."""
    execute_sql("0118_import_ids.sql")
    execute_in_views("0073_worker_revision_views.sql")

"""Workers report their revision, and subscriptions name the one they need.

Locks: ACCESS EXCLUSIVE on workers and subscriptions, for catalog changes.
"""

from fencepost.store.schema import execute_in_views, execute_sql

revision = "0073"
down_revision = "0072"


def upgrade() -> None:
    """Stop serving 0.2, and add the gate."""
    execute_sql("0073_worker_revisions.sql")
    execute_in_views("0073_worker_revision_views.sql")

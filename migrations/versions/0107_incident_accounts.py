"""An incident stores how it ended, and who discarded its events.

Locks: ACCESS EXCLUSIVE on incidents, their steps and the views of both. Closed incidents are
rewritten.
"""

from fencepost.store.schema import execute_in_views, execute_sql

revision = "0107"
down_revision = "0106"


def upgrade() -> None:
    """Add the columns. An incident whose endpoint is still off is no longer settled."""
    execute_sql("0107_incident_accounts.sql")
    execute_in_views("0107_incident_account_views.sql")

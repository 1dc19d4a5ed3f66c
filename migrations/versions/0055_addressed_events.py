"""Hide from tenants the events that are addressed to an operator's subscription.

Locks: ACCESS EXCLUSIVE on five of the tenants' views, for a catalog change.
"""

from fencepost.store.schema import execute_in_views, execute_sql

revision = "0055"
down_revision = "0054"


def upgrade() -> None:
    """Replace the views."""
    execute_sql()  # sets the lock timeout
    execute_in_views("0055_addressed_event_views.sql")

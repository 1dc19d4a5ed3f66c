"""Hide from tenants the events that are addressed to an operator's subscription.

Locks: ACCESS EXCLUSIVE on five of the tenants' views, for a catalog change.
"""

from fencepost.store.schema import execute_in_views

revision = "0055"
down_revision = "0054"


def upgrade() -> None:
    """Replace the views."""
    execute_in_views("0055_addressed_event_views.sql")

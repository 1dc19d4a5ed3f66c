"""Incidents: one record of an endpoint's trouble, from which health, pauses and notices follow.

Locks: ACCESS EXCLUSIVE on the queue of e-mail, for a catalog change.
"""

from fencepost.store.schema import execute_in_views, execute_sql

revision = "0099"
down_revision = "0098"


def upgrade() -> None:
    """Add the tables, and an incident for each endpoint that is in trouble now."""
    execute_sql("0099_incidents.sql", "0099_open_incidents.sql")
    execute_in_views("0099_incident_views.sql")

"""An incident stores whose outage it is, and an alert why it closed unresolved.

Locks: ACCESS EXCLUSIVE on incidents, alerts and their views, for catalog changes.
"""

from fencepost.store.schema import execute_in_views, execute_sql

revision = "0133"
down_revision = "0132"


def upgrade() -> None:
    """Workers of 0.7.0 leave both columns as they are."""
    execute_sql("0133_whose.sql")
    execute_in_views("0133_whose_views.sql")

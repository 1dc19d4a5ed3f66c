"""The event catalogue.

Locks: none on existing tables.
"""

from fencepost.store.schema import execute_in_views, execute_sql

revision = "0037"
down_revision = "0036"


def upgrade() -> None:
    """Create the table and the tenants' view of it."""
    execute_sql("0037_event_types.sql")
    execute_in_views("0037_tenant_views.sql")

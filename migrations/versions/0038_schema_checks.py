"""Record published event types, and check payloads against their schemas.

Locks: SHARE ROW EXCLUSIVE on events and the catalogue, for catalog changes. No event is read.
"""

from fencepost.store.schema import execute_in_views, execute_sql

revision = "0038"
down_revision = "0037"


def upgrade() -> None:
    """Create the tables, the functions for producers, and empty views for tenants."""
    execute_sql("0038_schema_checks.sql")
    execute_in_views("0038_schema_check_views.sql")

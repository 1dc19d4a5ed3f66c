"""Event types and tenants remember who could get what, for events that passed an endpoint by.

Locks: ACCESS EXCLUSIVE on tenants and event types, briefly.
"""

from fencepost.store.schema import execute_in_views, execute_sql

revision = "0108"
down_revision = "0107"


def upgrade() -> None:
    """Add the columns. Until their first change, access is taken to have been as it is."""
    execute_sql("0108_passed_by.sql")
    execute_in_views("0108_passed_by_views.sql")

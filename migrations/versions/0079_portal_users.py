"""Portal links name their user, and tenants get contacts, features and the reason of a pause.

Locks: ACCESS EXCLUSIVE on tenants, their view and their sessions, for catalog changes.
"""

from fencepost.store.schema import execute_in_views, execute_sql

revision = "0079"
down_revision = "0078"


def upgrade() -> None:
    """Add the columns."""
    execute_sql("0079_portal_users.sql")
    execute_in_views("0079_portal_user_views.sql")

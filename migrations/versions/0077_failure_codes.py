"""Tenants' view of the trail decides by a failure's code what they may read of its message.

Locks: ACCESS EXCLUSIVE on that view.
"""

from fencepost.store.schema import execute_in_views, execute_sql

revision = "0077"
down_revision = "0076"


def upgrade() -> None:
    """Replace the view."""
    execute_sql("0077_failure_codes.sql")
    execute_in_views("0077_failure_code_views.sql")

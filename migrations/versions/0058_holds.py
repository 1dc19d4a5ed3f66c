"""Holds on a node that lacks an edit, and the races of creating a tenant.

Locks: on the owner of a fleet, SHARE ROW EXCLUSIVE on the copied tables, to add a trigger.
"""

from fencepost.store.schema import execute_in_views, execute_sql

revision = "0058"
down_revision = "0057"


def upgrade() -> None:
    """Add the tables, which stay empty on a single database."""
    execute_sql("0058_holds.sql", "0058_publish_calls.sql")
    execute_in_views("0058_hold_views.sql")

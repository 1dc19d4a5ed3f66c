"""An event type can be internal, or open only to tenants with a feature.

Locks: ACCESS EXCLUSIVE on event types and on tenants' views of them and of events. SHARE on event
types while their index is built.
"""

from fencepost.store.schema import execute_in_views, execute_sql

revision = "0080"
down_revision = "0079"


def upgrade() -> None:
    """Add the rule, and apply it in the direct fan-out and in tenants' views."""
    execute_sql("0080_private_types.sql")
    execute_sql("0080_edits.sql")
    execute_sql("0080_direct_leases.sql")
    execute_in_views("0080_private_type_views.sql")

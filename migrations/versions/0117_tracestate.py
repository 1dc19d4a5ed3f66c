"""Events keep the `tracestate` that goes with their `traceparent`.

Locks: ACCESS EXCLUSIVE on events and their view for a catalog change; nothing is read or rewritten.
"""

from fencepost.store.schema import execute_in_views, execute_sql

revision = "0117"
down_revision = "0116"


def upgrade() -> None:
    """Add the column, and show it to tenants, whose requests have it."""
    execute_sql("0117_tracestate.sql")
    execute_in_views("0117_tracestate_views.sql")

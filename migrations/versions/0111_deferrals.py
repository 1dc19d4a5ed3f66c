"""A delivery can be deferred, while its endpoint is down or its type is on hold.

Locks: ACCESS EXCLUSIVE on deliveries, incidents, their views and those of events, for catalog
changes. SHARE ROW EXCLUSIVE on workers and discards, for their triggers.
"""

from fencepost.store.schema import execute_in_views, execute_sql

revision = "0111"
down_revision = "0110"


def upgrade() -> None:
    """To a program of 0.5.0, a deferred delivery is one that is due later."""
    execute_sql("0111_deferrals.sql")
    execute_sql("0111_discard_rules.sql")
    execute_sql("0111_fan_out.sql")
    execute_in_views("0111_deferral_views.sql")

"""An endpoint can rest after a 429, and failures that we caused can be excused.

Locks: ACCESS EXCLUSIVE on incidents and their views, for catalog changes.
"""

from fencepost.store.schema import execute_in_views, execute_sql

revision = "0128"
down_revision = "0127"


def upgrade() -> None:
    """To a program of 0.6.0, an endpoint that rests is down."""
    execute_sql("0128_rests.sql")
    execute_in_views("0128_rest_views.sql")

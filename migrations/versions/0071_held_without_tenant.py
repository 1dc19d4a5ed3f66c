"""Fan-out starts behind the held events that have no tenant.

Locks: none on tables.
"""

from fencepost.store.schema import execute_sql

revision = "0071"
down_revision = "0070"


def upgrade() -> None:
    """Add one function, and restate the one that calls it."""
    execute_sql("0071_held_without_tenant.sql")

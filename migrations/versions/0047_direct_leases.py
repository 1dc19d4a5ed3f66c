"""Fan-out that leases its deliveries in the same call.

Locks: none on existing tables.
"""

from fencepost.store.schema import execute_sql

revision = "0047"
down_revision = "0046"


def upgrade() -> None:
    """Create the function."""
    execute_sql("0047_direct_leases.sql")

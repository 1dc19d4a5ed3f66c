"""Direct leases match as the general fan-out does, and decline large payloads.

Locks: none on tables.
"""

from fencepost.store.schema import execute_sql

revision = "0072"
down_revision = "0071"


def upgrade() -> None:
    """Restate one function."""
    execute_sql("0072_direct_leases.sql")

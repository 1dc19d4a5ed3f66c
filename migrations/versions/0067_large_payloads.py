"""The direct fan-out leaves batches of large payloads to the claim, and keeps its bitmap scans.

Locks: none on tables.
"""

from fencepost.store.schema import execute_sql

revision = "0067"
down_revision = "0066"


def upgrade() -> None:
    """Replace the function."""
    execute_sql("0067_direct_leases.sql")

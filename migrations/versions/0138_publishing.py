"""Sources keep rows, a new tenant's id has no space around it, and SQL compares repeated payloads.

Locks: the sources' rows, and ACCESS EXCLUSIVE on events for a catalog change.
"""

from fencepost.store.schema import execute_sql

revision = "0138"
down_revision = "0137"


def upgrade() -> None:
    """Programs of 0.8.0 keep running."""
    execute_sql("0138_kept_rows.sql", "0138_tenant_ids.sql", "0138_publishing.sql")

"""Sources keep rows, a new tenant's id has no space around it, and SQL compares repeated payloads.

The functions that applications call insert their events through one function.

Locks: the sources' rows, and ACCESS EXCLUSIVE on events for a catalog change.
"""

from fencepost.store.schema import execute_sql

revision = "0137"
down_revision = "0136"


def upgrade() -> None:
    """Programs of 0.8.0 keep running."""
    execute_sql("0137_kept_rows.sql", "0137_tenant_ids.sql", "0137_publishing.sql")

"""Workers can delete old audit entries, bulk actions and tokens, and they sum a day in batches.

Locks: ACCESS EXCLUSIVE on the statistics' progress, for a moment.
"""

from fencepost.store.schema import execute_sql

revision = "0122"
down_revision = "0121"


def upgrade() -> None:
    """No row is rewritten or deleted."""
    execute_sql("0122_old_records.sql")

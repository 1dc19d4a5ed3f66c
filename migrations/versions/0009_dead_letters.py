"""Dead letters grouped by cause, and bulk discards.

Locks: SHARE on deliveries while an index is built. Writers wait about ten seconds per ten
gigabytes.
"""

from fencepost.store.schema import execute_sql

revision = "0009"
down_revision = "0008"


def upgrade() -> None:
    """Add the group counts, their index and the bulk discards."""
    execute_sql("0009_dead_letters.sql")

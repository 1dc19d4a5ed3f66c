"""Publishing by SQL and the fan-out do less work for each event.

Locks: SHARE UPDATE EXCLUSIVE on both tables of idempotency keys, which blocks no reader or writer.
"""

from fencepost.store.schema import execute_sql

revision = "0124"
down_revision = "0123"


def upgrade() -> None:
    """Every function that programs call keeps its arguments and its answers."""
    execute_sql("0124_publishing.sql", "0124_fan_out.sql")

"""One fan-out serves every event, and leases what nothing holds back.

Locks: none that block.
"""

from fencepost.store.schema import execute_sql

revision = "0096"
down_revision = "0095"


def upgrade() -> None:
    """Add the fan-out, and make that of 0.4.0 leave all events to its worker's own."""
    execute_sql("0096_one_fan_out.sql")

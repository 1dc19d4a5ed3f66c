"""The trail gets one lasting partition, and retention deletes rows instead of dropping days.

Locks: ACCESS EXCLUSIVE on the trail, for a catalog change. Producers do not use it.
"""

from fencepost.store.schema import execute_sql

revision = "0090"
down_revision = "0089"


def upgrade() -> None:
    """Leave the rows in their daily partitions. ``migrate`` merges them once few are left."""
    execute_sql("0090_one_partition.sql")

"""The keys that workers have, so that programs with other keys are refused.

Locks: ACCESS EXCLUSIVE on the workers, for a catalog change.
"""

from fencepost.store.schema import execute_sql

revision = "0025"
down_revision = "0024"


def upgrade() -> None:
    """Add a column, and a function for producers."""
    execute_sql("0025_worker_keys.sql")

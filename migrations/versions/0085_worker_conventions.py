"""Workers record the settings that name their requests, so that one that differs can be found.

Locks: ACCESS EXCLUSIVE on workers, for a catalog change.
"""

from fencepost.store.schema import execute_sql

revision = "0085"
down_revision = "0084"


def upgrade() -> None:
    """Add the column. Its default is right for older workers, which have no such settings."""
    execute_sql("0085_worker_conventions.sql")

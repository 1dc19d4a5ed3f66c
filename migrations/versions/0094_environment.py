"""The database remembers its environment, and workers report theirs and their failing jobs.

Locks: ACCESS EXCLUSIVE on the worker registry, for a catalog change.
"""

from fencepost.store.schema import execute_sql

revision = "0094"
down_revision = "0093"


def upgrade() -> None:
    """Keep an existing installation open to new names, since it may already use several."""
    conn = execute_sql("0094_environment.sql")
    conn.execute("INSERT INTO webhook_environment (is_open) VALUES (true)")

"""Idempotency keys in byte order, for prefix search.

Locks: ACCESS EXCLUSIVE on the idempotency keys while their index is rebuilt, about a second per
million keys. Publishing with a key waits for it.
"""

from fencepost.store.schema import execute_sql

revision = "0004"
down_revision = "0003"


def upgrade() -> None:
    """Change the collation of the key."""
    execute_sql("0004_search.sql")

"""Payloads can be compressed before they are encrypted, and PostgreSQL compresses the outboxes.

Locks: ACCESS EXCLUSIVE on the publishing settings and both outboxes, for catalog changes; nothing
is read or rewritten.
"""

from fencepost.store.schema import execute_sql

revision = "0120"
down_revision = "0119"


def upgrade() -> None:
    """Leave our compression off, because 0.5.0 cannot read it. PostgreSQL's is invisible."""
    execute_sql("0120_compression.sql")

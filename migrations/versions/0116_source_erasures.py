"""Erasing a tenant or an event also deletes its rows in the sources.

Locks: SHARE ROW EXCLUSIVE on events and tenants, for a moment.
"""

from fencepost.store.schema import execute_sql

revision = "0116"
down_revision = "0115"


def upgrade() -> None:
    """No row is rewritten."""
    execute_sql("0116_source_erasures.sql")

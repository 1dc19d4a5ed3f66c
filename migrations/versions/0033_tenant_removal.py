"""Tenant removal.

Locks: none.
"""

from fencepost.store.schema import execute_sql

revision = "0033"
down_revision = "0032"


def upgrade() -> None:
    """Apply the revision."""
    execute_sql("0033_tenant_removal.sql")

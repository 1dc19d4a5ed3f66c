"""Tenant guard.

Locks: none.
"""

from fencepost.store.schema import execute_sql

revision = "0036"
down_revision = "0035"


def upgrade() -> None:
    """Apply the revision."""
    execute_sql("0036_tenant_guard.sql")

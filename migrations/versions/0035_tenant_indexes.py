"""Tenant indexes.

Locks: none.
"""

from fencepost.store.schema import execute_sql

revision = "0035"
down_revision = "0034"


def upgrade() -> None:
    """Apply the revision."""
    execute_sql("0035_tenant_indexes.sql")

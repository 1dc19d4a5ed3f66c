"""Tenant publishing.

Locks: none.
"""

from fencepost.store.schema import execute_sql

revision = "0028"
down_revision = "0027"


def upgrade() -> None:
    """Apply the revision."""
    execute_sql("0028_tenant_publishing.sql")

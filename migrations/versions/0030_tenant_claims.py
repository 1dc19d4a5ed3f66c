"""Tenant claims.

Locks: none.
"""

from fencepost.store.schema import execute_sql

revision = "0030"
down_revision = "0029"


def upgrade() -> None:
    """Apply the revision."""
    execute_sql("0030_tenant_claims.sql")

"""Tenant views.

Locks: none.
"""

from fencepost.store.schema import execute_sql

revision = "0034"
down_revision = "0033"


def upgrade() -> None:
    """Apply the revision."""
    execute_sql("0034_tenant_views.sql")

"""Indexes of paused subscriptions and tenants.

Locks: SHARE on both tables while each is read once.
"""

from fencepost.store.schema import execute_sql

revision = "0031"
down_revision = "0030"


def upgrade() -> None:
    """Build the indexes."""
    execute_sql("0031_tenant_figures.sql")

"""Turns and limits of tenants, whose deliveries workers of 0.2 cannot claim.

Locks: ACCESS EXCLUSIVE on subscriptions, while they are read for a check and an index.
"""

from fencepost.store.schema import execute_sql

revision = "0030"
down_revision = "0029"


def upgrade() -> None:
    """Add the tenants' flow rows and the triggers."""
    execute_sql("0030_tenant_claims.sql")

"""Keep workers of 0.2 away from all deliveries to tenants' endpoints.

Locks: the rows of tenants' subscriptions while they are updated; then ACCESS EXCLUSIVE on
webhook_tenants, for a catalog change.
"""

from fencepost.store.schema import execute_sql

revision = "0036"
down_revision = "0035"


def upgrade() -> None:
    """Negate the limit of every tenant's subscription."""
    execute_sql("0036_tenant_guard.sql")

"""Publishing for a tenant, with references, or to one subscription.

Locks: SHARE ROW EXCLUSIVE on the tenants' outbox, which is still empty.
"""

from fencepost.store.schema import execute_sql

revision = "0028"
down_revision = "0027"


def upgrade() -> None:
    """Add the tenants' idempotency keys, and replace the publishing functions."""
    execute_sql("0028_tenant_publishing.sql")

"""Erase removed tenants, and extend retention to the data of tenants.

Locks: SHARE ROW EXCLUSIVE, briefly, on webhook_tenants, webhook_tenant_outbox and
webhook_subscriptions, for their triggers.
"""

from fencepost.store.schema import execute_sql

revision = "0033"
down_revision = "0032"


def upgrade() -> None:
    """Add the erasure queue and its functions."""
    execute_sql("0033_tenant_removal.sql")

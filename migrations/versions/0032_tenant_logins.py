"""Tokens, login links and sessions that are bound to a tenant.

Locks: ACCESS EXCLUSIVE on webhook_api_tokens, which is small.
"""

from fencepost.store.schema import execute_sql

revision = "0032"
down_revision = "0031"


def upgrade() -> None:
    """Add two tables, and a column to the tokens."""
    execute_sql("0032_tenant_logins.sql")

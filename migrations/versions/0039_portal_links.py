"""Store a session lifetime with each portal link.

Locks: ACCESS EXCLUSIVE on ``webhook_tenant_sessions``, briefly.
"""

from fencepost.store.schema import execute_sql

revision = "0039"
down_revision = "0038"


def upgrade() -> None:
    """Apply the revision."""
    execute_sql("0039_portal_links.sql")

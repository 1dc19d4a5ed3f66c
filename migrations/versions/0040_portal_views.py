"""Hide workers, keys, addresses and operators' words from tenants.

Locks: ACCESS EXCLUSIVE on the views that it replaces, and none that blocks a table.
"""

from fencepost.store.schema import execute_in_views, execute_sql

revision = "0040"
down_revision = "0039"


def upgrade() -> None:
    """Replace the views."""
    execute_sql("0040_pause_reasons.sql")
    execute_in_views("0040_portal_views.sql")

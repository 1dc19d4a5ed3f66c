"""The views through which bound tokens and sessions see their tenant's rows.

Locks: SHARE on the audit log, replays and discards while each is read for an empty index;
SHARE ROW EXCLUSIVE on webhook_events, for a catalog change.
"""

from alembic import op

from fencepost.store.connections import views_of
from fencepost.store.schema import execute_sql

revision = "0034"
down_revision = "0033"


def upgrade() -> None:
    """Create the views in their own schema."""
    views = views_of(op.get_context().version_table_schema or "public")
    execute_sql().execute("SELECT set_config('fencepost.views', %s, true)", (views,))
    execute_sql("0034_tenant_views.sql")

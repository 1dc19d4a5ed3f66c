"""Make each update of a delivery cheaper.

Locks: SHARE ROW EXCLUSIVE on webhook_deliveries, for catalog changes.
"""

from fencepost.store.schema import execute_sql

revision = "0045"
down_revision = "0044"


def upgrade() -> None:
    """Replace the triggers, and leave room on new pages for a second version of each row."""
    conn = execute_sql("0001_state_triggers.sql")
    # A batch often updates all rows of a page. An attempt that fits there writes to no index.
    conn.execute("ALTER TABLE webhook_deliveries SET (fillfactor = 50)")

"""One producer at a time notifies workers, so that none waits for another's flush.

Locks: ACCESS EXCLUSIVE on the outboxes and SHARE ROW EXCLUSIVE on the audit log, for a catalog
change.
"""

from fencepost.store.schema import execute_sql

revision = "0092"
down_revision = "0091"


def upgrade() -> None:
    """Move the doorbell from the insert to the commit."""
    execute_sql("0092_doorbell.sql")

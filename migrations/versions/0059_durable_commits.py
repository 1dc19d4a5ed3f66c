"""Commits that are durable whatever ``synchronous_commit`` says.

Locks: SHARE ROW EXCLUSIVE on events, deliveries, the audit log and sessions, for a catalog change.
"""

from fencepost.store.schema import execute_sql

revision = "0059"
down_revision = "0058"


def upgrade() -> None:
    """Add the triggers, which do nothing unless the setting is off."""
    execute_sql("0059_durable_commits.sql")

"""Retention bounds a batch by its work, and deletes trails together with their events.

Locks: ACCESS EXCLUSIVE on webhook_retention, which has one row.
"""

from fencepost.store.schema import execute_sql

revision = "0123"
down_revision = "0122"


def upgrade() -> None:
    """The functions keep the arguments and results that workers of 0.5.0 use."""
    execute_sql("0123_bounded_retention.sql")

"""Customers are mailed about dead letters that no incident has told them of.

Locks: SHARE ROW EXCLUSIVE on incidents, for a catalog change.
"""

from fencepost.store.schema import execute_sql

revision = "0129"
down_revision = "0128"


def upgrade() -> None:
    """The dead letters that exist already are not mailed."""
    execute_sql("0129_dead_letter_mail.sql")

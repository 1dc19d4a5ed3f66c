"""Rows that earlier releases stored get today's form.

Locks: those rows, and ACCESS EXCLUSIVE on the publishing settings, for a catalog change.
"""

from fencepost.store.schema import execute_sql

revision = "0135"
down_revision = "0134"


def upgrade() -> None:
    """Programs of 0.8.0 keep running."""
    execute_sql("0135_old_rows.sql")

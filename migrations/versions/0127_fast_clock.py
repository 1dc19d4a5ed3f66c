"""Edits that were made while the database's clock was fast cost no event once it is corrected.

Locks: ACCESS EXCLUSIVE on the view of discarded events, for a catalog change.
"""

from fencepost.store.schema import execute_sql

revision = "0127"
down_revision = "0126"


def upgrade() -> None:
    """Workers of 0.6.0 call the same fan-out, and so follow the new rule too."""
    execute_sql("0127_fast_clock.sql")

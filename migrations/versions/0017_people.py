"""Sessions that can be told apart, tokens for a part of the API, and from where people act.

Locks: ACCESS EXCLUSIVE on sessions, tokens and the operator log for catalog changes; of these only
the sessions, a few rows, are written anew.

Revision ID: 0017
"""

from __future__ import annotations

from fencepost.store.schema import execute_sql

revision = "0017"
down_revision = "0016"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Add the columns."""
    execute_sql("0017_people.sql")

"""Failures by what was answered, without reading what was delivered.

Locks: SHARE on deliveries while four indexes are built, each of which reads the table once: writers
wait, about twenty seconds for ten million deliveries, a million of them failures. ACCESS EXCLUSIVE
for the drop of the two that are replaced.

Revision ID: 0010
"""

from __future__ import annotations

from fencepost.store.schema import execute_sql

revision = "0010"
down_revision = "0009"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Add the indexes of failures, and let those of dead letters say what was answered."""
    execute_sql("0010_failures.sql")

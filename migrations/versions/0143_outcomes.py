"""Deliveries are counted by their outcome."""

from fencepost.store.schema import execute_sql

revision = "0143"
down_revision = "0142"


def upgrade() -> None:
    """Count the days that are still whole."""
    execute_sql("0143_outcomes.sql")

"""Deliveries are counted by their outcome."""

revision = "0143"
down_revision = "0142"


def upgrade() -> None:
    """Count the days that are still whole."""

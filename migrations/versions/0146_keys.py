"""Reserved."""

revision = "0146"
down_revision = "0145"


def upgrade() -> None:
    """Programs of 0.8.0 keep running."""

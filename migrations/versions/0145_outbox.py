"""Reserved."""

revision = "0145"
down_revision = "0144"


def upgrade() -> None:
    """Programs of 0.8.0 keep running."""

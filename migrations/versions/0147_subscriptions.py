"""Reserved."""

revision = "0147"
down_revision = "0146"


def upgrade() -> None:
    """Programs of 0.8.0 keep running."""

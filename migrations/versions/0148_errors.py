"""Reserved."""

revision = "0148"
down_revision = "0147"


def upgrade() -> None:
    """Programs of 0.8.0 keep running."""

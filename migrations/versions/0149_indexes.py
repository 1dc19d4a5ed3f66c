"""Reserved."""

revision = "0149"
down_revision = "0148"


def upgrade() -> None:
    """Programs of 0.8.0 keep running."""

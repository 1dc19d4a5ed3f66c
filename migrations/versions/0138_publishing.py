"""Reserved."""

revision = "0138"
down_revision = "0137"


def upgrade() -> None:
    """Nothing yet."""

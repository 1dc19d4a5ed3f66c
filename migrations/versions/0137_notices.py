"""Reserved."""

revision = "0137"
down_revision = "0136"


def upgrade() -> None:
    """Nothing yet."""

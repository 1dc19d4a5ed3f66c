"""Reserved."""

revision = "0136"
down_revision = "0135"


def upgrade() -> None:
    """Nothing yet."""

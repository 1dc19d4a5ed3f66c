"""Reserved."""

revision = "0139"
down_revision = "0138"


def upgrade() -> None:
    """Nothing yet."""

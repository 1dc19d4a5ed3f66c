"""Reserved."""

revision = "0140"
down_revision = "0139"


def upgrade() -> None:
    """Nothing yet."""

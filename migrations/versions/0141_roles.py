"""Reserved."""

revision = "0141"
down_revision = "0140"


def upgrade() -> None:
    """Nothing yet."""

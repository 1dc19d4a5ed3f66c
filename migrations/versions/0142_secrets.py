"""Reserved."""

revision = "0142"
down_revision = "0141"


def upgrade() -> None:
    """Nothing yet."""

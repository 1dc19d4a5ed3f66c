"""Reserved."""

revision = "0143"
down_revision = "0142"


def upgrade() -> None:
    """Nothing yet."""

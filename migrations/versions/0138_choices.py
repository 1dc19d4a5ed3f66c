"""The installation remembers its settings, beginning with those that its workers have left.

Locks: none that blocks anybody.
"""

from fencepost.store.schema import execute_sql

revision = "0138"
down_revision = "0137"


def upgrade() -> None:
    """Programs of 0.8.0 keep running."""
    execute_sql("0138_choices.sql")

"""The relay tells apart the rows that share an event id.

Locks: ACCESS EXCLUSIVE on sources' refusals, for a moment.
"""

from fencepost.store.schema import execute_sql

revision = "0115"
down_revision = "0114"


def upgrade() -> None:
    """No row is rewritten."""
    execute_sql("0115_row_identity.sql")

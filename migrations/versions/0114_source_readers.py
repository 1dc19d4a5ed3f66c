"""A source remembers since when it has been its table's reader.

Locks: ACCESS EXCLUSIVE on sources, for a moment.
"""

from fencepost.store.schema import execute_sql

revision = "0114"
down_revision = "0113"


def upgrade() -> None:
    """No row is rewritten."""
    execute_sql("0114_source_readers.sql")

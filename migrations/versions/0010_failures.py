"""Indexes that find failures by status without reading successful deliveries.

Locks: SHARE on deliveries while four indexes are built. Writers wait about twenty seconds for ten
million deliveries with a million failures. ACCESS EXCLUSIVE to drop the two old indexes.
"""

from fencepost.store.schema import execute_sql

revision = "0010"
down_revision = "0009"


def upgrade() -> None:
    """Index failures, and add the response to the dead letter indexes."""
    execute_sql("0010_failures.sql")

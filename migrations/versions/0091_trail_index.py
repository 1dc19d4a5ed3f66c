"""A B-tree finds the trail's new rows. A block range index would blur as space is reused.

Locks: SHARE UPDATE EXCLUSIVE on each partition while its index is built, which blocks no write;
then ACCESS EXCLUSIVE on the trail, for a catalog change.
"""

from fencepost.store.repairs import list_partitions
from fencepost.store.schema import build_index, execute_sql

revision = "0091"
down_revision = "0090"


def upgrade() -> None:
    """Build each partition's index outside a transaction, then attach them."""
    conn = execute_sql()
    for table in list_partitions(conn):
        build_index(conn, f"{table}_written", table, "(written_in)")
    execute_sql("0091_trail_index.sql")

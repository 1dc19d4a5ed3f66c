"""Indexes for tenants' lists and searches.

Locks: SHARE UPDATE EXCLUSIVE, which blocks neither reads nor writes; SHARE on empty tables. A build
waits up to 30 seconds for each older transaction. A rerun keeps the indexes that were finished.
"""

from fencepost.store.schema import build_indexes, execute_sql

revision = "0035"
down_revision = "0034"


def upgrade() -> None:
    """Build the missing indexes, outside a transaction."""
    build_indexes(execute_sql(), "0035_tenant_indexes.sql")

"""Bulk actions lose the columns that only 0.3.0 read.

Locks: ACCESS EXCLUSIVE on bulk actions and on tenants' view of the trail, for catalog changes.
"""

from fencepost.store.schema import execute_in_views, execute_sql

revision = "0087"
down_revision = "0086"


def upgrade() -> None:
    """Stop filling the columns, and drop them."""
    execute_sql("0087_bulk_filters.sql")
    execute_in_views("0087_bulk_columns.sql")

"""Tenants.

Locks: ACCESS EXCLUSIVE on the tables that get a column, for a catalog change.
"""

from fencepost.store.schema import execute_sql

revision = "0027"
down_revision = "0026"


def upgrade() -> None:
    """Add the tenants, their outbox and the columns that name them."""
    execute_sql("0027_tenants.sql")

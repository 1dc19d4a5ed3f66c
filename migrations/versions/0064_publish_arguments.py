"""``json`` payloads and tenants that are not text in SQL, and validation of ``…+json``.

Locks: none on tables.
"""

from fencepost.store.schema import execute_sql

revision = "0064"
down_revision = "0063"


def upgrade() -> None:
    """Add overloads that existing calls never resolve to."""
    execute_sql("0064_publish_arguments.sql")

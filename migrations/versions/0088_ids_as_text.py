"""The SQL functions take whole numbers and UUIDs for tenants, idempotency keys and references.

Locks: none on tables.
"""

from fencepost.store.schema import execute_sql

revision = "0088"
down_revision = "0087"


def upgrade() -> None:
    """Replace one function, and add overloads. What is stored is still text."""
    execute_sql("0088_ids_as_text.sql")

"""Storage for keys wrapped by AWS KMS.

Locks: none on existing tables.
"""

from fencepost.store.schema import execute_sql

revision = "0015"
down_revision = "0014"


def upgrade() -> None:
    """Add the table, and a function through which producers read their keys."""
    execute_sql("0015_wrapped_keys.sql")

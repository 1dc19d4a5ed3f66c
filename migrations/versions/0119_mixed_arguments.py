"""Publishing by SQL takes typed and untyped arguments together, and skips blank references.

Locks: none on tables.
"""

from fencepost.store.schema import execute_sql

revision = "0119"
down_revision = "0118"


def upgrade() -> None:
    """Only functions change. The one that is dropped did nothing but raise an error."""
    execute_sql("0119_mixed_arguments.sql")

"""A queue of e-mail, and what each tenant's contacts were last told.

Locks: none on existing tables.
"""

from fencepost.store.schema import execute_sql

revision = "0082"
down_revision = "0081"


def upgrade() -> None:
    """Add the tables."""
    execute_sql("0082_mail.sql")

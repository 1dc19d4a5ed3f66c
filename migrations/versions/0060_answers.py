"""The answers to requests with an idempotency key.

Locks: none on existing tables.
"""

from fencepost.store.schema import execute_in_views, execute_sql

revision = "0060"
down_revision = "0059"


def upgrade() -> None:
    """Add the table and the tenants' view of it."""
    execute_sql("0060_answers.sql")
    execute_in_views("0060_answers_view.sql")

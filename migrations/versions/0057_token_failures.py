"""Tenants read why their token server gave no token.

Locks: ACCESS EXCLUSIVE on the tenants' view of the trail.
"""

from fencepost.store.schema import execute_in_views, execute_sql

revision = "0057"
down_revision = "0056"


def upgrade() -> None:
    """Let the message of an attempt without a token through the view."""
    execute_sql()
    execute_in_views("0057_token_failure_views.sql")

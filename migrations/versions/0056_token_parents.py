"""The role `customer`, and which token made a token or a portal link.

Locks: ACCESS EXCLUSIVE on tokens, portal sessions and the tenants' views of tokens, for a catalog
change; nothing is read or rewritten.
"""

from fencepost.store.schema import execute_in_views, execute_sql

revision = "0056"
down_revision = "0055"


def upgrade() -> None:
    """Allow the role, and add the columns."""
    execute_sql("0056_token_parents.sql")
    execute_in_views("0056_token_parent_views.sql")

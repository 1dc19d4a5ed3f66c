"""Session details, token scopes, and client addresses in the audit log.

Locks: ACCESS EXCLUSIVE on sessions, tokens and the audit log for catalog changes. Only the small
sessions table is rewritten.
"""

from fencepost.store.schema import execute_sql

revision = "0017"
down_revision = "0016"


def upgrade() -> None:
    """Add the columns."""
    execute_sql("0017_people.sql")

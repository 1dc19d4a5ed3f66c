"""A tenant has a name, and the people in its portal can ask for its e-mail.

Locks: ACCESS EXCLUSIVE on tenants, their sessions, workers and two views, for catalog changes.
"""

from fencepost.store.schema import execute_in_views, execute_sql

revision = "0134"
down_revision = "0133"


def upgrade() -> None:
    """A trigger erases the new columns, so that a removal by 0.7.0 does too."""
    execute_sql("0134_tenant_names.sql")
    execute_in_views("0134_tenant_name_views.sql")

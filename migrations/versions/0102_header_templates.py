"""Header templates, PUT and PATCH, the settings of former signature schemes, and types' labels.

Locks: ACCESS EXCLUSIVE on subscriptions, event types, their views and that of the trail, for
catalog changes.
"""

from fencepost.store.schema import execute_in_views, execute_sql

revision = "0102"
down_revision = "0101"


def upgrade() -> None:
    """Add the columns, also to the views."""
    execute_sql("0102_header_templates.sql")
    execute_in_views("0073_worker_revision_views.sql")
    execute_in_views("0102_label_views.sql")
    execute_in_views("0102_method_views.sql")

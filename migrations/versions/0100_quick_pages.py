"""What the overview and the dead letters would otherwise look up for each request.

Locks: ACCESS EXCLUSIVE on the counted groups of dead letters, for a catalog change. SHARE on the
fenced writes, which are few, while their index is built.
"""

from fencepost.store.schema import execute_in_views, execute_sql

revision = "0100"
down_revision = "0099"


def upgrade() -> None:
    """Keep each group's first and last time, and index the fenced writes by theirs."""
    execute_sql("0100_quick_pages.sql")
    execute_in_views("0100_group_view.sql")

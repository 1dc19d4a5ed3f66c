"""${message}"""

from fencepost.store.schema import execute_sql

revision = ${repr(up_revision)}
down_revision = ${repr(down_revision)}


def upgrade() -> None:
    """Describe the change."""
    execute_sql("${up_revision}_${slug}.sql")

"""The initial schema."""

from fencepost.store.schema import execute_sql

revision = "0001"
down_revision = None


def upgrade() -> None:
    """Create the tables, guards, partitions, publishing functions and grants."""
    conn = execute_sql("0001_tables.sql", "0001_guards.sql")
    execute_sql("0001_state_checks.sql", "0001_state_triggers.sql")
    execute_sql("0001_partitions.sql", "0001_publish.sql", "0001_roles.sql")
    conn.execute("SELECT webhook_ensure_partitions()")

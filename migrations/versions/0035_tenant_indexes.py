"""Indexes for tenants' lists and searches.

Locks: SHARE UPDATE EXCLUSIVE, which blocks neither reads nor writes; SHARE on empty tables. A build
waits up to 30 seconds for each older transaction. A rerun keeps the indexes that were finished.
"""

import re

from fencepost.resources import resource
from fencepost.store.lists import fetch_value
from fencepost.store.schema import execute_sql

revision = "0035"
down_revision = "0034"

_INDEX = re.compile(r"^CREATE INDEX (\w+) ON (\w+)([^;]+);", re.MULTILINE)
_IS_VALID = "SELECT indisvalid FROM pg_index WHERE indexrelid = to_regclass(%(name)s)"


def upgrade() -> None:
    """Build the missing indexes, outside a transaction."""
    text = (resource("migrations") / "sql" / "0035_tenant_indexes.sql").read_text(encoding="utf-8")
    conn = execute_sql()
    conn.commit()
    conn.autocommit = True
    try:
        for name, table, definition in _INDEX.findall(text):
            if fetch_value(conn, _IS_VALID, {"name": name}):
                continue
            # A new installation need not wait for the application's transactions.
            size = fetch_value(conn, "SELECT pg_relation_size(%(table)s)", {"table": table})
            how, wait = ("CONCURRENTLY", "30s") if size else ("", "2s")
            conn.execute("SELECT set_config('lock_timeout', %s, false)", (wait,))
            conn.execute(f"DROP INDEX {how} IF EXISTS {name}".encode())  # left by a failed build
            conn.execute(f"CREATE INDEX {how} {name} ON {table}{definition}".encode())
    finally:
        if not conn.closed:
            conn.autocommit = False

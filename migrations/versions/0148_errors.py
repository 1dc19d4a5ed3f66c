"""Stores the error ``token_unavailable`` under its name, and not as ``http_5xx`` without a status.

Locks: the rows of one batch at a time. Then ACCESS EXCLUSIVE on the tenants' tokens, for a check.
"""

from typing import Final
from uuid import UUID

from fencepost.store.rows import fetch_column
from fencepost.store.schema import execute_sql

revision = "0148"
down_revision = "0147"

_RENAME_BATCH: Final = """
    UPDATE webhook_deliveries SET last_error = 'token_unavailable'
     WHERE id = ANY (ARRAY(SELECT id FROM webhook_deliveries
                            WHERE id > %(after)s AND last_error = 'http_5xx' AND last_status IS NULL
                            ORDER BY id LIMIT 1000 FOR UPDATE SKIP LOCKED))
    RETURNING id
"""


def upgrade() -> None:
    """Programs of 0.8.0 read both forms. The last step renames what they write meanwhile."""
    conn = execute_sql()
    after = UUID(int=0)
    while renamed := fetch_column(execute_sql(), _RENAME_BATCH, {"after": after}):
        conn.commit()
        after = max(renamed)
    execute_sql("0148_customer_tokens.sql")

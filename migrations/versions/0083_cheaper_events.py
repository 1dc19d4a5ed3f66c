"""An event costs less: its payload stays in its row up to 4 kB, and its fan-out does less.

Locks: SHARE UPDATE EXCLUSIVE on payloads, SHARE ROW EXCLUSIVE on deliveries. No stored row changes.
"""

from fencepost.store.schema import execute_sql

revision = "0083"
down_revision = "0082"


def upgrade() -> None:
    """Change where new payloads are stored, and replace the direct fan-out."""
    execute_sql("0083_payloads.sql")
    execute_sql("0083_direct_leases.sql")

"""An idempotency key and a reference's hash each go into one index at a random place, not two.

Locks: SHARE UPDATE EXCLUSIVE while the new indexes are built, which blocks no write; then ACCESS
EXCLUSIVE on tenants' keys and on the hashes, for catalog changes.
"""

from fencepost.store.schema import build_indexes, execute_sql

revision = "0098"
down_revision = "0097"


def upgrade() -> None:
    """Build the new indexes outside a transaction, then drop the old ones."""
    build_indexes(execute_sql(), "0098_new_indexes.sql")
    execute_sql("0098_old_indexes.sql")

"""The search index of references is divided into buckets, so new hashes change few of its pages.

Locks: ACCESS EXCLUSIVE on the hashes, for a catalog change; SHARE UPDATE EXCLUSIVE while the new
index is built, which blocks no write; then ACCESS EXCLUSIVE on the references, the hashes and the
tenants' view of those, for catalog changes.
"""

from fencepost.store.schema import build_index, execute_in_views, execute_sql

revision = "0121"
down_revision = "0120"


def upgrade() -> None:
    """Put the stored hashes into bucket 0, index them, and give the table's name to a view."""
    conn = execute_sql()
    table = "webhook_reference_hashes"
    conn.execute(f"ALTER TABLE {table} ADD IF NOT EXISTS bucket integer NOT NULL DEFAULT 0")
    # For the search, with a tenant or without.
    build_index(conn, "webhook_hashed_references_search", table, "(bucket, hash, tenant, event_id)")
    execute_sql("0121_reference_buckets.sql")
    execute_in_views("0121_reference_views.sql")

"""A removal erases a tenant's people too, and the tenants that were removed earlier catch up.

Locks: ACCESS EXCLUSIVE on tenants and removals, and SHARE ROW EXCLUSIVE on the audit log, for
catalog changes. Then the rows of one batch at a time.
"""

from collections.abc import Mapping
from typing import Any, Final

from psycopg import Connection

from fencepost.store.rows import fetch_value
from fencepost.store.schema import execute_sql

revision = "0141"
down_revision = "0140"

_BATCH_SIZE: Final = 2000
_SET_RANGE: Final = """
    SELECT set_config('fencepost.after_id', %(after)s::bigint::text, true),
           set_config('fencepost.last_id', max(o.id)::text, true)::bigint
      FROM (SELECT id FROM webhook_operator_actions WHERE id > %(after)s ORDER BY id LIMIT 10000) o
    HAVING count(*) > 0
"""
# If the id is in use again, only what is older than the new tenant belongs to the removed one.
_LIST_REMOVED: Final = """
    SELECT id, (CASE WHEN removed_at IS NULL THEN recreated_at ELSE '9999-01-01' END)::text
      FROM webhook_tenants WHERE removed_at IS NOT NULL OR recreated_at IS NOT NULL
"""
_ERASE_FROM_RECORDS: Final = "SELECT webhook_erase_from_records(%(tenant)s, %(until)s::timestamptz)"
_ERASE_FROM_AUDIT_LOG: Final = """
    SELECT webhook_erase_from_audit_log(%(tenant)s, %(until)s::timestamptz, %(after)s, %(limit)s)
"""


def upgrade() -> None:
    """The functions come first, so that a removal by 0.8.0 erases as much from now on."""
    conn = execute_sql("0141_removal.sql", "0141_actor.sql")
    _commit(conn)
    _give_guest_logins_their_tenant(conn)
    execute_sql("0141_recreated.sql")
    for tenant, until in conn.execute(_LIST_REMOVED).fetchall():
        _erase_people(conn, {"tenant": tenant, "until": until, "limit": _BATCH_SIZE})


def _commit(conn: Connection[Any]) -> None:
    conn.commit()
    execute_sql()  # limits the next transaction's waits for locks


def _give_guest_logins_their_tenant(conn: Connection[Any]) -> None:
    after = 0
    while batch := conn.execute(_SET_RANGE, {"after": after}).fetchone():
        execute_sql("0141_guest_logins.sql")
        _commit(conn)
        _, after = batch


def _erase_people(conn: Connection[Any], params: Mapping[str, object]) -> None:
    conn.execute(_ERASE_FROM_RECORDS, params)
    last_entry: int | None = 0
    while last_entry is not None:
        last_entry = fetch_value(conn, _ERASE_FROM_AUDIT_LOG, {**params, "after": last_entry})
        _commit(conn)

"""Discards the dead letters that can never be sent or are too old, for retention to delete.

They keep their ``dead_reason``. Each function takes one batch, and returns whether more remain.
"""

from datetime import timedelta
from typing import Any, Final, LiteralString
from uuid import UUID

from psycopg import Connection, sql

from fencepost.store.queries import encode_uuid_array, load_named_statements
from fencepost.store.rows import fetch_column, fetch_value, force_index_order
from fencepost.store.sending.bulk import DRAFT_LIFETIME
from fencepost.store.sending.discards import DISCARD_BATCH_SIZE

_SQL = load_named_statements(
    "history/expiry.sql",
    discard_ctes=load_named_statements("history/deliveries.sql").discard_ctes.format(guard="true"),
)
_FIRST_ID: Final = UUID(int=0)


def discard_for_removed_subscriptions(conn: Connection[Any]) -> bool:
    """Discard what removed subscriptions have left."""
    return _discard(conn, _SQL.of_removed_subscriptions, "its subscription was removed")


def discard_old_dead_letters(conn: Connection[Any], *, keep: timedelta) -> bool:
    """Discard what has been a dead letter for longer than ``keep``."""
    with conn.transaction():
        if not fetch_value(conn, _SQL.try_lock_drafts):
            return False
        return _discard(
            conn, _SQL.older_than_limit, "it expired", keep=keep, draft_lifetime=DRAFT_LIFETIME
        )


class ErasedEventsPass:
    """Passes over the erased events, again and again."""

    def __init__(self) -> None:
        self._after = _FIRST_ID

    def __call__(self, conn: Connection[Any]) -> bool:
        """Discard the dead letters of the next events."""
        params = {"after": self._after, "rows": DISCARD_BATCH_SIZE}
        ids = fetch_column(conn, _SQL.list_erased_events, params)
        if not ids:
            self._after = _FIRST_ID
            return False
        events = encode_uuid_array(ids)
        if not _discard(conn, _SQL.of_events, "its payload was erased", events=events):
            self._after = ids[-1]
        return True


def _discard(
    conn: Connection[Any], selection: LiteralString, reason: str, **params: object
) -> bool:
    query = sql.SQL(_SQL.discard_selection).format(selection=sql.SQL(selection))
    params |= {"actor": "Fencepost", "reason": reason, "dead_reason": None}
    with conn.transaction():
        force_index_order(conn)
        count = fetch_value(conn, query, params | {"rows": DISCARD_BATCH_SIZE})
    return count == DISCARD_BATCH_SIZE

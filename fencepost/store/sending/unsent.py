"""The statements and rules of discards of unsent events. ``discards`` drafts and runs them."""

from collections import Counter
from typing import Any, Final

from psycopg import Connection

from fencepost.deliveries.unsent import (
    OutsideCount,
    SampledEvent,
    UnsentCounts,
    UnsentPreview,
    UnsentScope,
    is_of_unsent,
    pick_first_and_last,
)
from fencepost.encryption.keyring import Keyring
from fencepost.models import MAX_ROWS_SAMPLED, BulkAction
from fencepost.store.history.events import read_refs_and_idempotency_keys
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_all, fetch_one

_SQL: Final = load_named_statements("sending/unsent.sql")
_MAX_ROWS_READ: Final = 50_000

MATCHES_SQL: Final = _SQL.matches_discard_rule
DRAFT_SQL: Final = _SQL.draft_unsent_discard
BATCH_SQL: Final = _SQL.run_unsent_discard_batch


def read_counts(conn: Connection[Any], discard: BulkAction) -> UnsentCounts | None:
    """Return a discard's counts, or None for another kind of bulk action."""
    if not is_of_unsent(discard):
        return None
    return fetch_one(conn, UnsentCounts, _SQL.read_discard_counts, {"id": discard.id})


def count_outside(conn: Connection[Any], scope: UnsentScope) -> OutsideCount:
    """Count the waiting events of a scope's types that its period leaves out."""
    params = scope.sql_params | {"limit": _MAX_ROWS_READ}
    return fetch_all(conn, OutsideCount, _SQL.count_events_outside_period, params)[0]


def preview_discard(conn: Connection[Any], keyring: Keyring, scope: UnsentScope) -> UnsentPreview:
    """Read what a discard would take, up to a limit."""
    params = scope.sql_params | {"limit": MAX_ROWS_SAMPLED}
    rows = fetch_all(conn, SampledEvent, _SQL.list_events_to_discard, params)
    sample = pick_first_and_last(rows)
    labels = read_refs_and_idempotency_keys(conn, keyring, [each.id for each in sample])
    return UnsentPreview(
        Counter(row.tenant for row in rows),
        [
            each._replace(label=labels[each.id].refs_or_key_text)
            for each in sample
            if each.id in labels
        ],
        is_capped=len(rows) == MAX_ROWS_SAMPLED,
    )

"""Polls the trail for new rows without missing late commits or relying on clocks.

Each row records the transaction that wrote it. A reader keeps its snapshot's xmax and the
transactions that were in progress. At the next poll, the new rows are exactly those written by
these transactions or by ones from xmax on.

The snapshot's xmin is a position from which another process can resume. That may repeat changes but
never skips one.
"""

from collections.abc import Collection
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from typing import Any, Final, cast

from psycopg import Connection, sql

from fencepost.store.access.logins import query_valid_token_hashes
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_one

_SQL = load_named_statements("history/changes.sql")

MAX_ROWS_PER_POLL: Final = 5_000
"""The most rows that one poll counts. Beyond that, everything is treated as changed."""

_MAX_XID: Final = 2**63 - 1


@dataclass(frozen=True, slots=True)
class TrailPollResult:
    """The result of one poll for new trail rows.

    Attributes:
        mark: the snapshot's xmin.
        upto: the snapshot's xmax.
        counted_upto: the statistics and the incidents have the trail rows below this transaction.
        news: changes when an event is published, or a person does something.
        valid_sessions: those of the given sessions and tokens that have not ended.
        pending: transactions below ``upto`` that were in progress.
        rows: new trail rows, up to ``MAX_ROWS_PER_POLL``.
        died: how many of the new rows put a delivery in the DLQ, not counting discards.
        left_queue: how many of the new rows are replays or discards.
        fenced: whether fencing refused a stale write.
        tenants: with ``by_tenant``, ``[died, left_queue]`` for each tenant that has anything new.
    """

    now: datetime
    mark: int
    upto: int
    counted_upto: int
    news: str
    valid_sessions: list[bytes]
    pending: list[int]
    rows: int
    died: int
    left_queue: int
    fenced: bool
    tenants: dict[str, list[int]] = field(default_factory=dict)

    @property
    def is_at_row_limit(self) -> bool:
        """Whether the poll found ``MAX_ROWS_PER_POLL`` new rows, and so may have left some out."""
        return self.rows >= MAX_ROWS_PER_POLL

    @property
    def has_changes(self) -> bool:
        """Whether the poll found a new trail row or a fenced write."""
        return self.rows > 0 or self.fenced

    @property
    def has_dlq_changed(self) -> bool:
        """Whether anything entered or left the DLQ."""
        return self.is_at_row_limit or self.died > 0 or self.left_queue > 0


def poll_trail(
    conn: Connection[Any],
    since: TrailPollResult | None,
    *,
    by_tenant: bool = False,
    sessions: Collection[bytes] = (),
) -> TrailPollResult:
    """Return the changes since the previous poll. The first poll (None) reports none."""
    fetch = partial(_fetch_trail_changes, conn, by_tenant=by_tenant, sessions=sessions)
    if since is None:
        return fetch(_MAX_XID, [])
    changes = fetch(since.upto, since.pending)
    # Transaction ids go backwards if a dump is restored into another cluster. Then start over.
    if changes.upto < since.upto:
        return fetch(_MAX_XID, [])
    return changes


def poll_trail_since_xid(
    conn: Connection[Any], mark: int, *, by_tenant: bool = False
) -> TrailPollResult | None:
    """Return the changes since an earlier poll's ``mark``, or None if too many or it is invalid."""
    changes = _fetch_trail_changes(conn, mark, [], by_tenant=by_tenant)
    return None if changes.is_at_row_limit or mark > changes.upto else changes


def _fetch_trail_changes(
    conn: Connection[Any],
    upto: int,
    pending: list[int],
    *,
    by_tenant: bool,
    sessions: Collection[bytes] = (),
) -> TrailPollResult:
    valid_sessions, params = query_valid_token_hashes(sessions)
    query = sql.SQL(_SQL.fetch_trail_changes).format(valid_sessions=valid_sessions)
    params |= {
        "upto": upto,
        "pending": pending,
        "maximum": MAX_ROWS_PER_POLL,
        "by_tenant": by_tenant,
    }
    return cast("TrailPollResult", fetch_one(conn, TrailPollResult, query, params))

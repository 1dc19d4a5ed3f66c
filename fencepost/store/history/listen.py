"""Follows the commits of events for ``fencepost listen``, without missing or repeating one.

While somebody listens, each event records the transaction that published it. A poll reads the
events of finished transactions in transaction id order, and remembers the transactions that it
skipped as still running. A position never passes the newest transaction that committed an event,
because after a crash PostgreSQL may reuse later ids.

Poll in a READ COMMITTED transaction; planner settings last until it ends.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any, Final, Literal
from uuid import UUID

from psycopg import Connection

from fencepost.errors import InvalidInputError
from fencepost.events import TEST_EVENT_TYPE_PREFIX, glob_to_sql_like
from fencepost.models import Subscription
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_all, fetch_value

_SQL = load_named_statements("history/listen.sql")

MAX_EVENTS_PER_POLL: Final = 100
MAX_POSITION_AGE_SECONDS: Final = 24 * 3600
"""The longest gap between polls. After it, new events stop recording their transaction id."""

_BEFORE_FIRST_EVENT_ID: Final = UUID(int=0)


@dataclass(frozen=True, slots=True)
class ListenPosition:
    """How far a listener has read. Times are in Unix time, by the database's clock.

    Attributes:
        upto: transactions below this one have been read, except ``pending``.
        pending: the transactions not fully read yet, each with the id of its last event read.
    """

    upto: int
    pending: dict[int, UUID]
    started_at: float
    polled_at: float


@dataclass(frozen=True, slots=True)
class CommittedEvent:
    """A committed event. ``is_for_one`` is true if it is addressed to one subscription."""

    written_in: int
    id: UUID
    event_type: str
    tenant: str | None
    created_at: datetime
    content_type: str
    traceparent: str | None
    tracestate: str | None
    is_for_one: bool
    schema_check: Literal["waiting", "failed"] | None  # None if no schema stops the event


@dataclass(frozen=True, slots=True)
class PolledEvents:
    """The next events after ``start``, in transactions up to ``last``."""

    events: Sequence[CommittedEvent]
    start: ListenPosition
    last: int
    running: Sequence[int]

    def position_after_events(self, count: int) -> ListenPosition:
        """Return the position once the first ``count`` events have been read."""
        is_last_page = len(self.events) < MAX_EVENTS_PER_POLL
        if is_last_page and count == len(self.events):
            return self._position_after_xid(self.last, {})
        if not count:
            return self.start
        event = self.events[count - 1]
        return self._position_after_xid(event.written_in, {event.written_in: event.id})

    def _position_after_xid(self, last_xid: int, unfinished: dict[int, UUID]) -> ListenPosition:
        start = self.start
        skipped = {
            xid: _BEFORE_FIRST_EVENT_ID for xid in self.running if start.upto <= xid <= last_xid
        }
        still_pending = {
            xid: id_ for xid, id_ in start.pending.items() if xid > last_xid or xid in self.running
        }
        return replace(
            start, upto=max(start.upto, last_xid + 1), pending=skipped | still_pending | unfinished
        )


def read_new_events(
    conn: Connection[Any],
    position: ListenPosition | None,
    *,
    sub: Subscription | None = None,
    tenant: str | None = None,
    event_types: Sequence[str] | None = None,
) -> PolledEvents:
    """Return the events of a subscription or tenant after a position. None starts at the present.

    Raises InvalidInputError if the position is too old, or from before the database was restored.
    """
    now, xmax, running, *_ = conn.execute(_SQL.read_snapshot_and_force_index).fetchall()[0]
    if position is not None:
        _check_position_is_usable(position, now, xmax)
    last = fetch_value(
        conn, _SQL.register_listener, {"upto": position and position.upto, "xmax": xmax}
    )
    if position is None:
        return PolledEvents([], ListenPosition(0, {}, now, now), last or 0, running)
    last = last or position.upto - 1
    ended = {xid: id_ for xid, id_ in position.pending.items() if xid not in running}
    params = {
        "upto": position.upto,
        "last": last,
        "running": running,
        "ended": list(ended),
        "read_to": list(ended.values()),
        "started_at": position.started_at,
        **_event_filter_params(sub, tenant, event_types),
        "test_prefix": TEST_EVENT_TYPE_PREFIX,
        "limit": MAX_EVENTS_PER_POLL,
    }
    events = fetch_all(
        conn,
        CommittedEvent,
        _SQL.read_new_events,
        params,
    )
    return PolledEvents(events, replace(position, polled_at=now), last, running)


def _check_position_is_usable(position: ListenPosition, now: float, xmax: int) -> None:
    if position.upto > xmax:
        raise InvalidInputError("cursor", "The database was restored; start without a cursor.")
    if now - position.polled_at > MAX_POSITION_AGE_SECONDS:
        raise InvalidInputError("cursor", "The cursor is over a day old; start without it.")


def _event_filter_params(
    sub: Subscription | None, tenant: str | None, event_types: Sequence[str] | None
) -> dict[str, object]:
    """Return the SQL parameters that select events by subscription, tenant and type."""
    requested_patterns = [glob_to_sql_like(glob) for glob in event_types or ["*"]]
    patterns = [glob_to_sql_like(glob) for glob in sub.event_types] if sub else requested_patterns
    return {
        "sub": sub and sub.id,
        "tenant": sub.tenant if sub else tenant,
        "patterns": patterns,
        "asked": requested_patterns,
    }

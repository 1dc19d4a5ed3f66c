"""What a list needs to draw each delivery's timeline in its row, in one statement."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from fencepost.store.queries import encode_uuid_array, load_named_statements
from fencepost.store.rows import fetch_all, fetch_value

_SQL = load_named_statements("history/row_timelines.sql")

FENCED_STATE: Final = "FENCED"
MAX_TRAIL_ROWS_DRAWN: Final = 80
"""How many of a delivery's newest trail rows are drawn: about twenty attempts."""


@dataclass(frozen=True, slots=True)
class TimelineMarker:
    """The receipt, the start or end of an attempt, or a fenced write."""

    delivery_id: UUID
    seq: int | None  # None for a fenced write
    state: str  # the trail row's state, or FENCED
    at: datetime
    status: int | None
    latency_ms: int | None


def read_timeline_markers(conn: Connection[Any], ids: Sequence[UUID]) -> list[TimelineMarker]:
    """Return the timeline markers of these deliveries, ordered by delivery and then by trail."""
    params = {"ids": list(ids), "newest": MAX_TRAIL_ROWS_DRAWN}
    return fetch_all(conn, TimelineMarker, _SQL.read_timeline_marks, params)


def read_trail_starts(conn: Connection[Any], ids: Sequence[UUID]) -> dict[UUID, datetime]:
    """Return the time of each delivery's first trail row."""
    return dict(conn.execute(_SQL.read_trail_starts, {"ids": encode_uuid_array(ids)}).fetchall())


def count_fenced_writes(conn: Connection[Any], ids: Sequence[UUID]) -> int:
    """Count the fenced writes to these deliveries. Such a write changes no delivery row."""
    return fetch_value(conn, _SQL.count_fenced_writes, {"ids": list(ids)}) or 0

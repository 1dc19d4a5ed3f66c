"""Row encoders for ``history.py``: PostgreSQL's binary COPY format, trail fields and rollups.

Each encoder returns one field with its length prefix, so repeated fields can be built once. See
"Binary Format" in https://www.postgresql.org/docs/current/sql-copy.html.
"""

import json
import math
import struct
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from functools import cache
from typing import Any, Final

from psycopg import Connection, sql

from fencepost.deliveries.states import Fact, State
from fencepost.deliveries.timeline import WaitReason
from fencepost.stats.figures import BUCKETS_PER_DURATION_KIND
from fencepost.stats.histograms import (
    FIRST_BUCKET_MAX_MS,
    LN_OF_BUCKET_GROWTH_FACTOR,
    OVERFLOW_BUCKET,
)

NULL: Final = b"\xff\xff\xff\xff"
_HEAD: Final = b"PGCOPY\n\xff\r\n\0" + bytes(8)
_TAIL: Final = b"\xff\xff"
_POSTGRES_EPOCH: Final = 946_684_800_000_000  # PostgreSQL's epoch, in microseconds since 1970
_INT4: Final = 23
_TEXT: Final = 25
_CHUNK_BYTES: Final = 1 << 20

_int2 = struct.Struct(">ih").pack
_int4 = struct.Struct(">ii").pack
_int8 = struct.Struct(">iq").pack
_length = struct.Struct(">i").pack
begin = struct.Struct(">h").pack  # a row starts with its field count
_array = struct.Struct(">5i").pack

MINUTE: Final = 60_000_000
HOUR: Final = 60 * MINUTE
DAY: Final = 24 * HOUR

COUNTERS: Final = (
    "received", "attempts", "ended", "retries", "delivered", "first_delivered", "failed",
    "lease_expiries", "dead", "replayed", "discarded", "fenced",
)  # fmt: skip
ROLLUP_COLUMNS: Final = f"subscription_id minutes starts_at {' '.join(COUNTERS)} cells counts"
(
    RECEIVED, ATTEMPTS, ENDED, RETRIES, DELIVERED, FIRST_DELIVERED, FAILED,
    LEASE_EXPIRIES, DEAD, REPLAYED, DISCARDED, FENCED,
) = range(-len(COUNTERS), 0)  # fmt: skip
"""While collecting, counters are stored as cells with negative numbers."""

_ALL_SUBSCRIPTIONS_ID: Final = bytes(16)
_BITS: Final = 20  # enough for every cell and counter
_SHIFT: Final = len(COUNTERS)


def bytea(value: bytes | None) -> bytes:
    """Encode a ``bytea``."""
    return NULL if value is None else _length(len(value)) + value


def text(value: str | None) -> bytes:
    """Encode a ``text``."""
    return NULL if value is None else bytea(value.encode())


def uuid(value: bytes | None) -> bytes:
    """Encode a ``uuid``."""
    return NULL if value is None else b"\x00\x00\x00\x10" + value


def smallint(value: int) -> bytes:
    """Encode a ``smallint``."""
    return _int2(2, value)


def integer(value: int | None) -> bytes:
    """Encode an ``integer``."""
    return NULL if value is None else _int4(4, value)


def bigint(value: int | None) -> bytes:
    """Encode a ``bigint``."""
    return NULL if value is None else _int8(8, value)


def timestamp(microseconds: int | None) -> bytes:
    """Encode a ``timestamptz`` from microseconds since 1970."""
    return NULL if microseconds is None else _int8(8, microseconds - _POSTGRES_EPOCH)


def jsonb(value: object) -> bytes:
    """Encode a ``jsonb``, or NULL for an empty value."""
    return bytea(b"\x01" + json.dumps(value).encode()) if value else NULL


def texts(values: Sequence[str]) -> bytes:
    """Encode a ``text[]``."""
    return _as_array(_TEXT, len(values), b"".join(map(text, values)))


def integers(values: Sequence[int]) -> bytes:
    """Encode an ``integer[]``."""
    return _as_array(_INT4, len(values), b"".join([_int4(4, value) for value in values]))


def _as_array(element: int, count: int, fields: bytes) -> bytes:
    if not count:
        return bytea(struct.pack(">3i", 0, 0, element))
    return bytea(_array(1, 0, element, count, 1) + fields)


def row(*fields: bytes) -> bytes:
    """Join encoded fields into a row."""
    return begin(len(fields)) + b"".join(fields)


def copy(conn: Connection[Any], table: str, columns: str, rows: Iterable[bytes]) -> None:
    """Copy encoded rows into a table. ``columns`` is space-separated, and the caller commits."""
    statement = sql.SQL("COPY {} ({}) FROM STDIN (FORMAT binary)").format(
        sql.Identifier(table), sql.SQL(", ").join(map(sql.Identifier, columns.split()))
    )
    with conn.cursor() as cur, cur.copy(statement) as stream:
        chunk, size = [_HEAD], 0
        for each in rows:
            chunk.append(each)
            size += len(each)
            if size > _CHUNK_BYTES:
                stream.write(b"".join(chunk))
                chunk, size = [], 0
        stream.write(b"".join([*chunk, _TAIL]))


TRAIL_COLUMNS: Final = (
    "delivery_id seq state worker_id fencing_token http_status_code latency_ms error_message"
    " detail created_at"
)
DELIVERY_COLUMNS: Final = (
    "id event_id subscription_id event_type position current_state seq attempt_count max_attempts"
    " budget_start first_attempt_at next_attempt_at lane worker_id lease_expires_at fencing_token"
    " expiries last_status last_error dead_reason dead_at discarded_at replay_id created_at"
    " updated_at tenant"
)

STATES: Final = {state: text(state) for state in (*State, *Fact)}
NUMBERS: Final = [integer(number) for number in range(5000)]  # more than any trail has rows
TOKENS: Final = [bigint(number) for number in range(5000)]
TRAIL_HEAD: Final = begin(10)
NO_RESPONSE: Final = NULL * 3
_UNIX_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)

worker = cache(text)


@cache
def sealed(key_id: str) -> bytes:
    """Encode the detail of an ENCRYPTED row."""
    return jsonb({"key_id": key_id, "sealed_by": "producer"})


@cache
def leased(waited_for: WaitReason, lease_seconds: float) -> bytes:
    """Encode the detail of a LEASED row."""
    return jsonb({"lease_seconds": lease_seconds, "waited_for": waited_for})


@cache
def attempted(number: int, url: str) -> bytes:
    """Encode the detail of an ATTEMPTED row."""
    return jsonb({"attempt": number, "url": url, "config_version": 1})


@cache
def detail(name: str, value: str) -> bytes:
    """Encode a detail with a single key."""
    return jsonb({name: value})


def response(status: int | None, message: str | None, latency_ms: int) -> bytes:
    """Encode a trail row's three response fields."""
    return integer(status) + integer(latency_ms) + text(message)


def iso_time(microseconds: int) -> str:
    """Format a timestamp as trail details do."""
    return (_UNIX_EPOCH + timedelta(microseconds=microseconds)).isoformat()


class Rollups:
    """The rollups a worker would have kept: hourly before ``minutes_from``, then per minute."""

    def __init__(self, subscriptions: Sequence[bytes], *, minutes_from: int) -> None:
        self._subscriptions: Final = subscriptions
        self._minutes_from: Final = minutes_from
        self._buckets: Final[dict[int, dict[int, int]]] = defaultdict(lambda: defaultdict(int))

    def count(self, subscription: int, at: int, *cells: int) -> None:
        """Add one to each of these cells."""
        bucket = self._buckets[at - at % (MINUTE if at >= self._minutes_from else HOUR)]
        base = (subscription << _BITS) + _SHIFT
        for cell in cells:
            bucket[base + cell] += 1

    def take(self, before: int) -> Iterator[bytes]:
        """Remove and yield the rows of all buckets that start before this time."""
        for start in sorted(start for start in self._buckets if start < before):
            yield from self._rows(start, self._buckets.pop(start))

    def _rows(self, start: int, counts: Mapping[int, int]) -> Iterator[bytes]:
        of_each: dict[int, dict[int, int]] = defaultdict(dict)
        of_all: dict[int, int] = defaultdict(int)
        for key, number in counts.items():
            cell = (key & (1 << _BITS) - 1) - _SHIFT
            of_each[key >> _BITS][cell] = number
            of_all[cell] += number
        yield self._row(_ALL_SUBSCRIPTIONS_ID, start, of_all)
        for subscription, cells in of_each.items():
            yield self._row(self._subscriptions[subscription], start, cells)

    def _row(self, subscription: bytes, start: int, counts: Mapping[int, int]) -> bytes:
        cells = sorted(cell for cell in counts if cell >= 0)
        return row(
            uuid(subscription),
            smallint(1 if start >= self._minutes_from else 60),
            timestamp(start),
            *(integer(counts.get(counter, 0)) for counter in range(-len(COUNTERS), 0)),
            integers(cells),
            integers([counts[cell] for cell in cells]),
        )


def cell_of(measure: int, microseconds: int) -> int:
    """Return the cell for a duration. Mirrors ``fencepost.stats.histograms.bucket_of_duration``."""
    ms = microseconds / 1000
    if ms <= FIRST_BUCKET_MAX_MS:
        return measure * BUCKETS_PER_DURATION_KIND
    return measure * BUCKETS_PER_DURATION_KIND + min(
        OVERFLOW_BUCKET, math.ceil(math.log(ms / FIRST_BUCKET_MAX_MS) / LN_OF_BUCKET_GROWTH_FACTOR)
    )

"""Loads named statements from the ``.sql`` files, and encodes their array parameters."""

from __future__ import annotations

import json
import re
import struct
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import UTC, datetime, timedelta
from functools import cache
from pathlib import Path
from typing import Any, Final, LiteralString, TypeVar, cast
from uuid import UUID

import psycopg
from psycopg.adapt import Dumper
from psycopg.pq import Format
from psycopg.rows import RowFactory

_Row = TypeVar("_Row")

_NAME = re.compile(r"^-- name: (\w+)$", re.MULTILINE)
_PLACEHOLDER = re.compile(r"%\((\w+)\)s")
_FOLDER = Path(__file__).parent


class Queries:
    """The statements of one file, as attributes."""

    def __init__(self, statements: dict[str, LiteralString]) -> None:
        self._statements = statements

    def __getattr__(self, name: str) -> LiteralString:
        try:
            return self._statements[name]
        except KeyError:
            raise AttributeError(name) from None

    def __iter__(self) -> Iterator[tuple[str, LiteralString]]:
        return iter(self._statements.items())


def read_text(file: str) -> str:
    """Return the whole text of a ``.sql`` file."""
    return (_FOLDER / file).read_text(encoding="utf-8")


@cache
def load(file: str) -> Queries:
    """Read a ``.sql`` file: each statement follows a line ``-- name: verb_object``.

    Parameters are named, ``%(like_this)s``; a literal percent sign is ``%%``.
    """
    parts = _NAME.split(read_text(file))
    names = parts[1::2]
    texts = parts[2::2]
    if len(set(names)) != len(names):
        raise ValueError(f"{file} names a statement twice")
    # The cast is safe: the text comes from our own files, never from input.
    return Queries(
        {name: cast("LiteralString", text.strip()) for name, text in zip(names, texts, strict=True)}
    )


def run(
    conn: psycopg.Connection[Any],
    query: LiteralString,
    params: Mapping[str, object],
    rows: RowFactory[_Row],
) -> list[_Row]:
    """Run a frequently used statement with minimal client overhead, and return its rows."""
    cur = psycopg.RawCursor(conn, row_factory=rows)
    return cur.execute(*positional(query, params), binary=True).fetchall()


def positional(query: LiteralString, params: Mapping[str, object]) -> tuple[bytes, list[object]]:
    """Convert a statement and its parameters to the ``$1`` form that a ``RawCursor`` takes.

    Other cursors convert statements over 4 kB again on every call, which costs 0.3 ms per claim.
    """
    text, names = _number_placeholders(query)
    return text, [params[name] for name in names]


@cache
def _number_placeholders(query: str) -> tuple[bytes, list[str]]:
    names = list(dict.fromkeys(_PLACEHOLDER.findall(query)))
    return (query % {name: f"${n}" for n, name in enumerate(names, 1)}).encode(), names


# Array parameters are sent in binary, which costs a fifth of passing lists: psycopg scans each list
# for its type, dumps each value separately, and prepares the statement again whenever the inferred
# type changes. The format is that of PostgreSQL's array_recv: dimensions, a NULL flag and the
# element type; each dimension's length and lower bound; then each value prefixed by its length, -1
# for NULL.

_HEAD: Final = struct.Struct("!iiIii").pack
_LENGTH: Final = struct.Struct("!i").pack
_NULL: Final = _LENGTH(-1)
_bigint: Final = struct.Struct("!iq").pack
_float: Final = struct.Struct("!id").pack
_BOOLS: Final = {value: _LENGTH(1) + bytes((value,)) for value in (False, True)}
_UUID_LENGTH: Final = _LENGTH(16)
_EPOCH: Final = datetime(2000, 1, 1, tzinfo=UTC)
_MICROSECOND: Final = timedelta(microseconds=1)
_JSONB_VERSION: Final = b"\x01"
_to_json: Final = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False).encode


class _Array(bytes):
    """An array in wire format. Each element type has a subclass."""

    __slots__ = ()


def _kind(name: str) -> Callable[[list[bytes]], _Array]:
    """Register a pass-through dumper for arrays of one type and return their builder."""
    element = psycopg.adapters.types[name]
    kind: type[_Array] = type(f"_{name.capitalize()}Array", (_Array,), {"__slots__": ()})

    class _Dumper(Dumper):
        format = Format.BINARY
        oid = element.array_oid

        def dump(self, obj: _Array) -> bytes:
            return obj

    psycopg.adapters.register_dumper(kind, _Dumper)

    def build(elements: list[bytes]) -> _Array:
        return kind(_HEAD(1, 1, element.oid, len(elements), 1) + b"".join(elements))

    return build


_uuids = _kind("uuid")
_bigints = _kind("int8")
_floats = _kind("float8")
_texts = _kind("text")
_bools = _kind("bool")
_jsonbs = _kind("jsonb")
_byteas = _kind("bytea")
_timestamps = _kind("timestamptz")


def uuids(values: Iterable[UUID]) -> _Array:
    """Encode a ``uuid[]``."""
    return _uuids([_UUID_LENGTH + value.int.to_bytes(16) for value in values])


def raw_uuids(values: Iterable[bytes]) -> _Array:
    """Encode a ``uuid[]`` from 16 bytes each."""
    return _uuids([_UUID_LENGTH + value for value in values])


def bigints(values: Iterable[int | None]) -> _Array:
    """Encode a ``bigint[]``."""
    return _bigints([_NULL if value is None else _bigint(8, value) for value in values])


def floats(values: Iterable[float | None]) -> _Array:
    """Encode a ``double precision[]``."""
    return _floats([_NULL if value is None else _float(8, value) for value in values])


def moments(values: Iterable[datetime | None]) -> _Array:
    """Encode a ``timestamptz[]`` from aware datetimes."""
    microseconds = (None if at is None else (at - _EPOCH) // _MICROSECOND for at in values)
    return _timestamps([_NULL if value is None else _bigint(8, value) for value in microseconds])


def bools(values: Iterable[bool]) -> _Array:
    """Encode a ``boolean[]``."""
    return _bools([_BOOLS[value] for value in values])


def texts(values: Iterable[str | None]) -> _Array:
    """Encode a ``text[]``."""
    return _texts([_NULL if value is None else _with_length(value.encode()) for value in values])


def byteas(values: Iterable[bytes | None]) -> _Array:
    """Encode a ``bytea[]``."""
    return _byteas([_NULL if value is None else _with_length(value) for value in values])


def jsonbs(values: Iterable[Any]) -> _Array:
    """Encode a ``jsonb[]``."""
    return _jsonbs([_with_length(_JSONB_VERSION + to_json(value)) for value in values])


def to_json(value: object) -> bytes:
    """Return JSON in UTF-8: ``jsonb`` refuses escaped non-ASCII characters under SQL_ASCII."""
    return _to_json(value).encode(errors="backslashreplace")


def _with_length(raw: bytes) -> bytes:
    return _LENGTH(len(raw)) + raw

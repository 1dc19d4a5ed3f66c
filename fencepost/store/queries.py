"""Named statements from the ``.sql`` files beside this module."""

from __future__ import annotations

import json
import re
import struct
from collections.abc import Callable, Iterable, Iterator
from datetime import UTC, datetime, timedelta
from functools import cache
from pathlib import Path
from typing import Any, Final, LiteralString, cast
from uuid import UUID

import psycopg
from psycopg.adapt import Dumper
from psycopg.pq import Format

_NAME = re.compile(r"^-- name: (\w+)$", re.MULTILINE)
_FOLDER = Path(__file__).parent


class Queries:
    """The statements of one file, as attributes.

    A name that the file does not have is an AttributeError.
    """

    def __init__(self, statements: dict[str, LiteralString]) -> None:
        self._statements = statements

    def __getattr__(self, name: str) -> LiteralString:
        try:
            return self._statements[name]
        except KeyError:
            raise AttributeError(name) from None

    def __iter__(self) -> Iterator[tuple[str, LiteralString]]:
        return iter(self._statements.items())


@cache
def load(file: str) -> Queries:
    """Read a ``.sql`` file: each statement follows a line ``-- name: verb_object``.

    Parameters are named, ``%(like_this)s``; a literal percent sign is ``%%``.
    """
    parts = _NAME.split((_FOLDER / file).read_text(encoding="utf-8"))
    names, texts = parts[1::2], parts[2::2]
    if len(set(names)) != len(names):
        raise ValueError(f"{file} names a statement twice")
    # Our own files, never input: what LiteralString asks for.
    return Queries(
        {name: cast("LiteralString", text.strip()) for name, text in zip(names, texts, strict=True)}
    )


# The columns of a batch as binary arrays, which cost a fifth of what lists do.
#
# psycopg looks every list through for its type and calls a dumper for every value, and with values
# of other sizes, or none at all, its type is another one and the statement is prepared once more.
# Source: PostgreSQL, ``array_recv``: dimensions, whether there are NULLs, the elements' type; then
# length and lower bound of each dimension; then each value after its length, -1 for NULL.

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
    """An array as it is sent, with a class for each type of its elements."""

    __slots__ = ()


def _kind(name: str) -> Callable[[list[bytes]], _Array]:
    """Make the builder of arrays of one type, and let psycopg send them as they are."""
    element = psycopg.adapters.types[name]
    kind: type[_Array] = type(f"_{name.capitalize()}Array", (_Array,), {"__slots__": ()})

    class _Dumper(Dumper):
        format = Format.BINARY
        oid = element.array_oid

        def dump(self, obj: _Array) -> bytes:
            return obj

    psycopg.adapters.register_dumper(kind, _Dumper)

    def build(found: list[bytes]) -> _Array:
        return kind(_HEAD(1, 1, element.oid, len(found), 1) + b"".join(found))

    return build


_uuids, _bigints, _floats = _kind("uuid"), _kind("int8"), _kind("float8")
_texts, _bools, _jsonbs, _byteas = _kind("text"), _kind("bool"), _kind("jsonb"), _kind("bytea")
_moments = _kind("timestamptz")


def uuids(values: Iterable[UUID]) -> _Array:
    """Give ``uuid[]``."""
    return _uuids([_UUID_LENGTH + value.bytes for value in values])


def bigints(values: Iterable[int | None]) -> _Array:
    """Give ``bigint[]``."""
    return _bigints([_NULL if value is None else _bigint(8, value) for value in values])


def floats(values: Iterable[float | None]) -> _Array:
    """Give ``double precision[]``."""
    return _floats([_NULL if value is None else _float(8, value) for value in values])


def moments(values: Iterable[datetime | None]) -> _Array:
    """Give ``timestamptz[]`` of moments that know their zone."""
    return _moments(
        [
            _NULL if value is None else _bigint(8, (value - _EPOCH) // _MICROSECOND)
            for value in values
        ]
    )


def bools(values: Iterable[bool]) -> _Array:
    """Give ``boolean[]``."""
    return _bools([_BOOLS[value] for value in values])


def texts(values: Iterable[str | None]) -> _Array:
    """Give ``text[]``; of a ``StrEnum`` its value."""
    return _texts([_NULL if value is None else _sized(value.encode()) for value in values])


def byteas(values: Iterable[bytes | None]) -> _Array:
    """Give ``bytea[]``."""
    return _byteas([_NULL if value is None else _sized(value) for value in values])


def jsonbs(values: Iterable[Any]) -> _Array:
    """Give ``jsonb[]`` of what ``json`` can write."""
    return _jsonbs([_sized(_JSONB_VERSION + to_json(value)) for value in values])


def to_json(value: object) -> bytes:
    """Return JSON in UTF-8: ``jsonb`` refuses escaped non-ASCII characters under SQL_ASCII."""
    return _to_json(value).encode(errors="backslashreplace")


def _sized(raw: bytes) -> bytes:
    return _LENGTH(len(raw)) + raw

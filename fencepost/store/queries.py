"""Loads named statements from the ``.sql`` files, and encodes their array parameters."""

import json
import re
import struct
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from functools import cache
from pathlib import Path
from typing import Any, Final, LiteralString, NamedTuple
from uuid import UUID

import psycopg
from psycopg.adapt import Dumper
from psycopg.pq import Format
from psycopg.rows import RowFactory

_STATEMENT_NAME_PATTERN = re.compile(r"^-- name: (\w+)(?:\((.+)\))?$", re.MULTILINE)
_HOLE_PATTERN = re.compile(r"\{(\w+)(?:\((.+?)\))?\}")
_COMMENT_LINE_PATTERN = re.compile(r"^ *--.*\n?", re.MULTILINE)
_NAMED_PARAM_PATTERN = re.compile(r"%\((\w+)\)s")
_SQL_FOLDER = Path(__file__).parent


class _Fragment(NamedTuple):
    text: str
    parameters: Sequence[str] = ()


class NamedStatements:
    """The statements of one ``.sql`` file, as attributes. Each follows a line ``-- name: …``.

    A hole such as ``{is_deferred}`` is filled with the fragment of that name: one of the same file,
    of ``conditions.sql``, or of ``constants``. ``-- name: is_own_event(row)`` declares a fragment
    with an argument, which ``{is_own_event(d)}`` passes. Other holes are left to the caller.

    Parameters are named, ``%(like_this)s``; a literal percent sign is ``%%``.
    """

    def __init__(self, file: str, **constants: object) -> None:
        self._own = _read_fragments(file)
        given = {name: _Fragment(str(value)) for name, value in constants.items()}
        self._fragments = _read_fragments("conditions.sql") | self._own | given

    def __getattr__(self, name: str) -> LiteralString:
        if name not in self._fragments:
            raise AttributeError(name)
        text = vars(self)[name] = _HOLE_PATTERN.sub(self._fill, self._fragments[name].text)
        return text  # it comes from our own files, never from input

    def __iter__(self) -> Iterator[tuple[str, LiteralString]]:
        return ((name, getattr(self, name)) for name in self._own)

    def _fill(self, hole: re.Match[str]) -> str:
        name, arguments = hole.groups()
        if name not in self._fragments:
            return hole[0]
        text, parameters = self._fragments[name]
        for parameter, argument in zip(parameters, _split_list(arguments), strict=True):
            text = text.replace(f"{{{parameter}}}", argument)
        return _HOLE_PATTERN.sub(self._fill, _COMMENT_LINE_PATTERN.sub("", text).strip())


def read_whole_sql_file(file: str) -> str:
    """Return the whole text of a ``.sql`` file."""
    return (_SQL_FOLDER / file).read_text(encoding="utf-8")


@cache
def _read_fragments(file: str) -> dict[str, _Fragment]:
    _, *parts = _STATEMENT_NAME_PATTERN.split(read_whole_sql_file(file))
    names = parts[::3]
    if len(set(names)) != len(names):
        raise ValueError(f"{file} names a statement twice")
    return {
        name: _Fragment(text.strip(), _split_list(parameters))
        for name, parameters, text in zip(names, parts[1::3], parts[2::3], strict=True)
    }


def _split_list(text: str | None) -> list[str]:
    return text.split(", ") if text else []


@cache
def load_named_statements(file: str, **constants: object) -> NamedStatements:
    """Read a ``.sql`` file of the store. ``constants`` are pieces of SQL, and are not quoted."""
    return NamedStatements(file, **constants)


def fetch_all_with_raw_cursor[RowT](
    conn: psycopg.Connection[Any],
    query: LiteralString,
    params: Mapping[str, object],
    row_factory: RowFactory[RowT],
) -> list[RowT]:
    """Run a frequently used statement with minimal client overhead, and return its rows."""
    cur = psycopg.RawCursor(conn, row_factory=row_factory)
    return cur.execute(*to_raw_cursor_args(query, params), binary=True).fetchall()


def to_raw_cursor_args(
    query: LiteralString, params: Mapping[str, object]
) -> tuple[bytes, list[object]]:
    """Convert a statement and its parameters to the ``$1`` form that a ``RawCursor`` takes.

    Other cursors convert statements over 4 kB again on every call, which costs 0.3 ms per claim.
    """
    text, names = _to_numbered_placeholders(query)
    return text, [params[name] for name in names]


@cache
def _to_numbered_placeholders(query: str) -> tuple[bytes, list[str]]:
    names = list(dict.fromkeys(_NAMED_PARAM_PATTERN.findall(query)))
    return (query % {name: f"${n}" for n, name in enumerate(names, 1)}).encode(), names


# Array parameters are sent in binary, which costs a fifth of passing lists: psycopg scans each list
# for its type, dumps each value separately, and prepares the statement again whenever the inferred
# type changes. The format is that of PostgreSQL's array_recv: dimensions, a NULL flag and the
# element type; each dimension's length and lower bound; then each value prefixed by its length, -1
# for NULL.

_PACK_ARRAY_HEADER: Final = struct.Struct("!iiIii").pack
_PACK_ELEMENT_LENGTH: Final = struct.Struct("!i").pack
_NULL_ARRAY_ELEMENT: Final = _PACK_ELEMENT_LENGTH(-1)
_pack_bigint: Final = struct.Struct("!iq").pack
_pack_float: Final = struct.Struct("!id").pack
_BOOL_ARRAY_ELEMENTS: Final = {
    value: _PACK_ELEMENT_LENGTH(1) + bytes((value,)) for value in (False, True)
}
_UUID_LENGTH_PREFIX: Final = _PACK_ELEMENT_LENGTH(16)
_POSTGRES_EPOCH: Final = datetime(2000, 1, 1, tzinfo=UTC)
_MICROSECOND: Final = timedelta(microseconds=1)
_JSONB_VERSION: Final = b"\x01"
_encode_compact_json: Final = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False).encode


class _BinaryArrayParam(bytes):
    """An array in PostgreSQL's binary format. Each element type has a subclass."""

    __slots__ = ()


def _register_array_type(name: str) -> Callable[[list[bytes]], _BinaryArrayParam]:
    """Register a pass-through dumper for arrays of one type and return their builder."""
    element_type = psycopg.adapters.types[name]
    array_class: type[_BinaryArrayParam] = type(
        f"_{name.capitalize()}Array", (_BinaryArrayParam,), {"__slots__": ()}
    )

    class _EncodedArrayDumper(Dumper):
        format = Format.BINARY
        oid = element_type.array_oid

        def dump(self, obj: _BinaryArrayParam) -> bytes:
            return obj

    psycopg.adapters.register_dumper(array_class, _EncodedArrayDumper)

    def build_array(elements: list[bytes]) -> _BinaryArrayParam:
        return array_class(
            _PACK_ARRAY_HEADER(1, 1, element_type.oid, len(elements), 1) + b"".join(elements)
        )

    return build_array


_build_uuid_array = _register_array_type("uuid")
_build_bigint_array = _register_array_type("int8")
_build_float_array = _register_array_type("float8")
_build_text_array = _register_array_type("text")
_build_bool_array = _register_array_type("bool")
_build_jsonb_array = _register_array_type("jsonb")
_build_bytea_array = _register_array_type("bytea")
_build_timestamp_array = _register_array_type("timestamptz")


def encode_uuid_array(values: Iterable[UUID]) -> _BinaryArrayParam:
    """Encode a ``uuid[]``."""
    return _build_uuid_array([_UUID_LENGTH_PREFIX + value.int.to_bytes(16) for value in values])


def uuid_array_from_bytes(values: Iterable[bytes]) -> _BinaryArrayParam:
    """Encode a ``uuid[]`` from UUIDs that are given as 16 raw bytes."""
    return _build_uuid_array([_UUID_LENGTH_PREFIX + value for value in values])


def encode_bigint_array(values: Iterable[int | None]) -> _BinaryArrayParam:
    """Encode a ``bigint[]``."""
    return _build_bigint_array(
        [_NULL_ARRAY_ELEMENT if value is None else _pack_bigint(8, value) for value in values]
    )


def encode_float_array(values: Iterable[float | None]) -> _BinaryArrayParam:
    """Encode a ``double precision[]``."""
    return _build_float_array(
        [_NULL_ARRAY_ELEMENT if value is None else _pack_float(8, value) for value in values]
    )


def encode_timestamp_array(values: Iterable[datetime | None]) -> _BinaryArrayParam:
    """Encode a ``timestamptz[]`` from aware datetimes."""
    microseconds = (None if at is None else (at - _POSTGRES_EPOCH) // _MICROSECOND for at in values)
    return _build_timestamp_array(
        [_NULL_ARRAY_ELEMENT if value is None else _pack_bigint(8, value) for value in microseconds]
    )


def encode_bool_array(values: Iterable[bool]) -> _BinaryArrayParam:
    """Encode a ``boolean[]``."""
    return _build_bool_array([_BOOL_ARRAY_ELEMENTS[value] for value in values])


def encode_text_array(values: Iterable[str | None]) -> _BinaryArrayParam:
    """Encode a ``text[]``."""
    return _build_text_array(
        [
            _NULL_ARRAY_ELEMENT if value is None else _with_length_prefix(value.encode())
            for value in values
        ]
    )


def encode_bytea_array(values: Iterable[bytes | None]) -> _BinaryArrayParam:
    """Encode a ``bytea[]``."""
    return _build_bytea_array(
        [_NULL_ARRAY_ELEMENT if value is None else _with_length_prefix(value) for value in values]
    )


def encode_jsonb_array(values: Iterable[Any]) -> _BinaryArrayParam:
    """Encode a ``jsonb[]``."""
    return _build_jsonb_array(
        [_with_length_prefix(_JSONB_VERSION + to_json_bytes(value)) for value in values]
    )


def to_json_bytes(value: object) -> bytes:
    """Return JSON in UTF-8: ``jsonb`` refuses escaped non-ASCII characters under SQL_ASCII."""
    return _encode_compact_json(value).encode(errors="backslashreplace")


def _with_length_prefix(raw: bytes) -> bytes:
    return _PACK_ELEMENT_LENGTH(len(raw)) + raw

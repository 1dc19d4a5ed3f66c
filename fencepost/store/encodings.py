"""Handles characters that a database in an encoding such as LATIN1 cannot store.

User input with such a character is refused. In text that a worker reports, the character becomes a
question mark, because an error message must not keep an outcome from being recorded.
"""

import codecs
import re
from typing import Any, Final

from psycopg import Connection, adapters
from psycopg.adapt import Dumper
from psycopg.errors import UntranslatableCharacter
from psycopg.pq import Format

from fencepost.errors import InvalidInputError
from fencepost.store.queries import encode_jsonb_array, encode_text_array

_SINGLE_BYTE_ENCODING_PATTERN: Final = re.compile(r"LATIN\d+|WIN\d+|ISO_8859_\d")
# The size of an array's header in PostgreSQL's binary format, as queries.py writes it.
_ARRAY_HEADER_BYTES: Final = 20


def unstorable_text_error(error: object) -> InvalidInputError | None:
    """Return an InvalidInputError if the database's encoding lacked a character of some text."""
    if not isinstance(error, UntranslatableCharacter):
        return None
    hex_bytes = re.findall(r"0x([0-9a-f]{2})", error.diag.message_primary or "")
    character = bytes.fromhex("".join(hex_bytes)).decode(errors="ignore")
    description = repr(character) if character else "a character of this text"
    return InvalidInputError(
        "text", f"The database's encoding cannot store {description}; remove it."
    )


def python_codec_for(encoding: str) -> str:
    """Return Python's codec for a server encoding. SQL_ASCII stores the UTF-8 that it is given."""
    name = encoding.replace("SQL_ASCII", "UTF8").replace("WIN", "cp").replace("KOI8", "koi8_")
    try:
        return codecs.lookup(name).name
    except LookupError:  # Python has no codec for EUC_TW or MULE_INTERNAL
        return "ascii"


def register_replacing_dumpers(conn: Connection[Any]) -> None:
    """Make a connection send ``?`` for unstorable characters in arrays of text or JSON."""
    encoding = conn.info.parameter_status("server_encoding") or ""
    if not _SINGLE_BYTE_ENCODING_PATTERN.fullmatch(encoding):
        return
    codec = python_codec_for(encoding)
    for name, kind in (
        ("text", type(encode_text_array([]))),
        ("jsonb", type(encode_jsonb_array([]))),
    ):

        class ReplacingDumper(Dumper):
            format = Format.BINARY
            oid = adapters.types[name].array_oid

            def dump(self, obj: bytes) -> bytes:
                return _replace_unstorable_in_array(obj, codec)

        conn.adapters.register_dumper(kind, ReplacingDumper)


def _replace_unstorable_in_array(array: bytes, codec: str) -> bytes:
    parts = [array[:_ARRAY_HEADER_BYTES]]
    offset = _ARRAY_HEADER_BYTES
    while offset < len(array):
        # A NULL element has the size -1.
        size = int.from_bytes(array[offset : offset + 4], signed=True)
        end = offset + 4 + max(size, 0)
        value = array[offset + 4 : end].decode().encode(codec, "replace").decode(codec).encode()
        new_size = len(value) if value else size
        parts.append(new_size.to_bytes(4, signed=True) + value)
        offset = end
    return b"".join(parts)

"""Reads user-supplied files with a size limit."""

from __future__ import annotations

from typing import IO, Final

_READ_CHUNK_BYTES: Final = 1 << 20


class TooLargeError(ValueError):
    """A file exceeds its size limit."""


def read_at_most(file: IO[bytes], limit: int) -> bytes:
    """Read a file, pipe or device to its end, or raise TooLargeError one byte past the limit."""
    data = bytearray()
    while chunk := file.read(min(_READ_CHUNK_BYTES, limit + 1 - len(data))):
        data += chunk
        if len(data) > limit:
            raise TooLargeError(f"it is larger than {limit:,} bytes")
    return bytes(data)

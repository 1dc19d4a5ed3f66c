"""Reads user-supplied files with a size limit."""

from typing import IO, Final

_READ_CHUNK_BYTES: Final = 1 << 20


class FileTooLargeError(ValueError):
    """A file exceeds its size limit."""


def read_all_within_limit(file: IO[bytes], limit: int) -> bytes:
    """Read all of a file, pipe or device, or raise FileTooLargeError one byte past the limit."""
    data = bytearray()
    while chunk := file.read(min(_READ_CHUNK_BYTES, limit + 1 - len(data))):
        data += chunk
        if len(data) > limit:
            raise FileTooLargeError(f"it is larger than {limit:,} bytes")
    return bytes(data)

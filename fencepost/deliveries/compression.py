"""The content codings of a response's body that we can read."""

import zlib
from typing import Final

_ZLIB_WBITS_BY_CODING: Final = {"gzip": (31,), "x-gzip": (31,), "deflate": (15, -15)}
"""The zlib ``wbits`` to try for each coding. Some servers send deflate without a zlib header."""


def decompress_body(data: bytes, coding: str, *, limit: int) -> tuple[bytes, bool]:
    """Return the data, decompressed if possible, and whether any input was left over."""
    for wbits in _ZLIB_WBITS_BY_CODING.get(coding, ()):
        decompressor = zlib.decompressobj(wbits)
        try:
            plain = decompressor.decompress(data, limit)
        except zlib.error:
            continue
        if plain:
            return plain, bool(decompressor.unconsumed_tail or decompressor.unused_data)
    return data, False


def compress_body(plain: bytes, coding: str) -> bytes:
    """Compress a body again that ``decompress_body`` has decompressed."""
    return zlib.compress(plain, wbits=_ZLIB_WBITS_BY_CODING[coding][0])

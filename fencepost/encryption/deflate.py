"""Compresses data before it is encrypted, where that pays. Every Python has zlib."""

import zlib
from typing import Final

from fencepost.errors import UndecryptableError

MIN_BYTES: Final = 3900
"""From here on, PostgreSQL would cut a payload into TOAST rows, which costs as much as zlib."""
THOROUGH_SIZES: Final = range(1500, 32 * 1024)
"""Sizes that get zlib's default level if there is time: twice the CPU for an eighth less."""
MAX_BYTES: Final = 65 * 1024**2
"""Room for the highest limit on payloads, and an outbox row's references."""

_QUICK_LEVEL: Final = 1
_THOROUGH_LEVEL: Final = 6
_RAW_DEFLATE: Final = -15  # without a checksum, since the cipher has one
_MAX_RATIO: Final = 0.9
_SAMPLE_BYTES: Final = 512
_MAX_SAMPLE_RATIO: Final = 0.75  # base64 of random bytes stays above this
_MIN_QUOTES_IN_SAMPLE: Final = 12


def pack(data: bytes, *, thorough: bool = False) -> bytes | None:
    """Return the data compressed, or None if that does not pay."""
    if thorough and len(data) in THOROUGH_SIZES:
        level = _THOROUGH_LEVEL
    elif MIN_BYTES <= len(data) <= MAX_BYTES:
        level = _QUICK_LEVEL
    else:
        return None
    if not _looks_compressible(bytes(data)):
        return None
    packed = _deflate(data, level)
    return packed if len(packed) <= _MAX_RATIO * len(data) else None


def unpack(packed: bytes, size: int) -> bytes:
    """Return exactly ``size`` bytes, or raise UndecryptableError without unpacking the excess."""
    stream = zlib.decompressobj(_RAW_DEFLATE)
    try:
        data = stream.decompress(packed, min(size, MAX_BYTES) + 1)
    except zlib.error:
        raise UndecryptableError("this was not compressed correctly") from None
    if len(data) != size or not stream.eof or stream.unused_data:
        raise UndecryptableError(f"this does not unpack to the {size} bytes that were published")
    return data


def _deflate(data: bytes, level: int) -> bytes:
    """Fit zlib's tables to the data. Allocating the default ones costs more than packing 2 kB."""
    bits = min(zlib.MAX_WBITS, len(data).bit_length())
    stream = zlib.compressobj(level, wbits=-bits, memLevel=bits - 7)
    return stream.compress(data) + stream.flush()


def _looks_compressible(data: bytes) -> bool:
    """Judge by samples, because zlib is slowest on data that it cannot shrink."""
    spread = data[:: len(data) // _SAMPLE_BYTES]
    if spread.count(b'"') >= _MIN_QUOTES_IN_SAMPLE:  # JSON with many fields needs no trial
        return True
    middle = len(data) // 2
    trial = _deflate(data[middle : middle + _SAMPLE_BYTES], _QUICK_LEVEL)
    return len(trial) <= _MAX_SAMPLE_RATIO * _SAMPLE_BYTES

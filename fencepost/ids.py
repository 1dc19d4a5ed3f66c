"""Ids that sort by the time of their creation."""

from datetime import UTC, datetime, timedelta
from typing import Final
from uuid import UUID

_UNIX_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


def uuid7(unix_ms: int, random: bytes) -> UUID:
    """Build a UUIDv7 from a timestamp and ten random bytes (RFC 9562, section 5.7)."""
    raw = bytearray(unix_ms.to_bytes(6, "big") + random)
    raw[6] = raw[6] & 0x0F | 0x70
    raw[8] = raw[8] & 0x3F | 0x80
    return UUID(bytes=bytes(raw))


def uuid7_timestamp(id_: UUID) -> datetime:
    """Return the creation time of a UUIDv7, to the millisecond."""
    return _UNIX_EPOCH + timedelta(milliseconds=id_.int >> 80)

"""Ids that sort by the time of their creation."""

from datetime import UTC, datetime, timedelta
from typing import Final
from uuid import UUID

_UNIX_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


def uuid7(unix_ms: int, random: bytes) -> UUID:
    """Build a UUIDv7 from a timestamp and ten random bytes (RFC 9562, section 5.7)."""
    return UUID(int=unix_ms << 80 | int.from_bytes(random), version=7)


def uuid7_timestamp(id_: UUID) -> datetime:
    """Return the creation time of a UUIDv7, to the millisecond."""
    return _UNIX_EPOCH + timedelta(milliseconds=id_.int >> 80)

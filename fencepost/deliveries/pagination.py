"""Pages of a list, and the signed cursors that lead from one to the next."""

import base64
import binascii
import hmac
import json
import re
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final
from uuid import UUID

from fencepost.errors import InvalidInputError

_CURSOR_MAC_BYTES: Final = 16
_MAX_CURSOR_LENGTH: Final = 800  # characters; enough for a cursor holding the longest tenant id


@dataclass(frozen=True, slots=True)
class KeysetPosition:
    """A row's sort key, for keyset pagination."""

    id: UUID | int | str
    at: datetime | None = None  # the row's time, with a time zone; only in lists sorted by time


@dataclass(frozen=True, slots=True)
class Page[RowT]:
    """One page of a list. Pass ``next`` as ``after``, or ``prev`` as ``before``, to get another."""

    rows: Sequence[RowT]
    next: KeysetPosition | None
    prev: KeysetPosition | None


class CursorCodec:
    """Encodes positions as opaque cursors, signed with a key derived from ``settings.secret()``.

    With a ``tenant``, they are valid only for that tenant's tokens and sessions.
    """

    def __init__(self, secret: bytes, tenant: str | None = None) -> None:
        label = f"fencepost.cursor.v1{tenant or ''}"
        self._key: Final = hmac.digest(secret, label.encode(), "sha256")

    def encode(self, position: KeysetPosition | None, *, scope: str) -> str | None:
        """Encode a cursor that is valid only for ``scope``, such as a filter's fingerprint."""
        if position is None:
            return None
        key = position.id if isinstance(position.id, int) else str(position.id)
        at = None if position.at is None else position.at.astimezone(UTC).isoformat()
        parts = [key, at, "text"] if isinstance(position.id, str) else [key, at]
        data = json.dumps(parts, separators=(",", ":"), ensure_ascii=False).encode()
        return _encode_base64url(self._compute_mac(data, scope) + data)

    def decode(self, text: str | None, *, scope: str, field: str) -> KeysetPosition | None:
        """Decode a cursor. Raise ``InvalidInputError`` if it is altered or for another scope."""
        if text is None:
            return None
        blob = _decode_base64url(text)
        data = blob[_CURSOR_MAC_BYTES:]
        if not hmac.compare_digest(blob[:_CURSOR_MAC_BYTES], self._compute_mac(data, scope)):
            raise InvalidInputError(
                field, f"{field} is not a cursor of this list with these filters; leave it out"
            )
        key, at, *is_text = json.loads(data)
        if not (is_text or isinstance(key, int)):
            key = UUID(key)
        if at is None:
            return KeysetPosition(key)
        return KeysetPosition(key, datetime.fromisoformat(at))

    def _compute_mac(self, data: bytes, scope: str) -> bytes:
        scoped = len(scope.encode()).to_bytes(4) + scope.encode() + data
        return hmac.digest(self._key, scoped, "sha256")[:_CURSOR_MAC_BYTES]


def _encode_base64url(blob: bytes) -> str:
    return base64.urlsafe_b64encode(blob).decode().rstrip("=")


def _decode_base64url(text: str) -> bytes:
    """Reverse ``_encode_base64url``. Return empty bytes for anything it could not have produced."""
    if len(text) > _MAX_CURSOR_LENGTH or not re.fullmatch(r"[A-Za-z0-9_-]+", text):
        return b""
    try:
        blob = base64.urlsafe_b64decode(text + "=" * (-len(text) % 4))
    except binascii.Error:
        return b""
    return blob if _encode_base64url(blob) == text else b""

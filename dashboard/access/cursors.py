"""Encrypts tenants' pagination cursors, whose sequence numbers would reveal total traffic."""

import base64
import hmac
from contextlib import suppress
from typing import Final
from uuid import UUID

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESSIV

from fencepost.deliveries.pagination import CursorCodec, KeysetPosition


class TenantCursorCodec(CursorCodec):
    """Pagination cursors that hide installation-wide sequence numbers from a tenant."""

    def __init__(self, secret: bytes, tenant: str) -> None:
        super().__init__(secret, tenant)
        self._secret: Final = secret

    def encode(self, position: KeysetPosition | None, *, scope: str) -> str | None:
        """Encode a cursor, and encrypt it if its position is not a UUID, such as a counter."""
        text = super().encode(position, scope=scope)
        is_counter = position is not None and not isinstance(position.id, UUID)
        return encrypt_cursor(self._secret, text) if text and is_counter else text

    def decode(self, text: str | None, *, scope: str, field: str) -> KeysetPosition | None:
        """Decode a cursor, whether it is encrypted or not."""
        return super().decode(text and decrypt_cursor(self._secret, text), scope=scope, field=field)


def encrypt_cursor(secret: bytes, text: str) -> str:
    """Encrypt a signed cursor."""
    sealed = _derive_cursor_cipher(secret).encrypt(text.encode(), None)
    return base64.urlsafe_b64encode(sealed).decode().rstrip("=")


def decrypt_cursor(secret: bytes, text: str) -> str:
    """Decrypt a cursor. Text that does not decrypt is returned as is, for the signature check."""
    with suppress(InvalidTag, ValueError):
        return (
            _derive_cursor_cipher(secret)
            .decrypt(base64.urlsafe_b64decode(f"{text}=="), None)
            .decode()
        )
    return text


def _derive_cursor_cipher(secret: bytes) -> AESSIV:
    return AESSIV(hmac.digest(secret, b"fencepost.cursor.hidden", "sha256"))

"""Encrypts tenants' cursors that hold a counter, which would tell how busy the installation is."""

from __future__ import annotations

import base64
import hmac
from contextlib import suppress
from typing import Final
from uuid import UUID

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESSIV

from fencepost.deliveries.filters import Cursors, Position


class TenantCursors(Cursors):
    """Cursors that their tenant cannot read."""

    def __init__(self, secret: bytes, tenant: str) -> None:
        super().__init__(secret, tenant)
        self._cipher: Final = AESSIV(hmac.digest(secret, b"fencepost.cursor.hidden", "sha256"))

    def write(self, position: Position | None, *, scope: str) -> str | None:
        """Encode a cursor, and encrypt it unless it is the id of one of the tenant's rows."""
        text = super().write(position, scope=scope)
        return self.hide(text) if text and position and not isinstance(position.id, UUID) else text

    def read(self, text: str | None, *, scope: str, field: str) -> Position | None:
        """Decode a cursor, whether it is encrypted or not."""
        return super().read(text and self.show(text), scope=scope, field=field)

    def hide(self, text: str) -> str:
        """Encrypt a signed cursor."""
        sealed = self._cipher.encrypt(text.encode(), None)
        return base64.urlsafe_b64encode(sealed).decode().rstrip("=")

    def show(self, text: str) -> str:
        """Reverse ``hide``. Any other text is returned as it is, for its signature to decide."""
        with suppress(InvalidTag, ValueError):
            return self._cipher.decrypt(base64.urlsafe_b64decode(f"{text}=="), None).decode()
        return text

"""Request signing, in three schemes.

============  =============================================  ==================================
scheme        signed with HMAC-SHA256                        key
============  =============================================  ==================================
``standard``  ``id.timestamp.body``                          the bytes in base64 after ``whsec_``
``stripe``    ``timestamp.body``                             the whole secret's characters
``prefixed``  ``t=timestamp.body``                           the whole secret's characters
============  =============================================  ==================================

Sources: Standard Webhooks 1.0; Stripe's documentation of webhook signatures.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Sequence
from datetime import timedelta
from functools import lru_cache
from secrets import token_bytes
from types import MappingProxyType
from typing import Final, Literal, TypeAlias

from fencepost.encryption.sealing import digest
from fencepost.errors import InvalidInputError

Scheme: TypeAlias = Literal["standard", "stripe", "prefixed"]

SCHEMES: Final[tuple[Scheme, ...]] = ("standard", "stripe", "prefixed")

DEFAULT_HEADERS: Final = MappingProxyType(
    {
        "standard": "webhook-signature",
        "stripe": "Fencepost-Signature",
        "prefixed": "Fencepost-Signature",
    }
)
"""The signature header of each scheme. Only ``stripe`` and ``prefixed`` allow a custom one."""

OVERLAP: Final = timedelta(hours=24)
"""How long the old secret stays valid after a rotation, by default."""
LONGEST_OVERLAP: Final = timedelta(days=30)

_PREFIX: Final = "whsec_"
_KEY_BYTES: Final = range(24, 65)
_TEXT_SECRET: Final = re.compile(r"[!-~]{24,128}")


def generate_secret() -> str:
    """Return a secret that is valid in every scheme: ``whsec_`` and 32 random bytes in base64."""
    return _PREFIX + base64.b64encode(token_bytes(32)).decode("ascii")


def check_secret(secret: str, scheme: str = "standard") -> None:
    """Validate a user-supplied secret. The InvalidInputError never includes it.

    ``stripe`` and ``prefixed`` use the text as is, so receivers can keep an existing secret.
    """
    if scheme == "standard":
        if _standard_key(secret) is None:
            raise InvalidInputError(
                "secret", f"a secret must be {_PREFIX} followed by base64 of 24 to 64 bytes"
            )
    elif not _TEXT_SECRET.fullmatch(secret):
        raise InvalidInputError(
            "secret", "a secret must be 24 to 128 visible ASCII characters, without spaces"
        )


def header_name(scheme: str, chosen: str | None) -> str:
    """Return the name of the signature header. The ``standard`` scheme ignores ``chosen``."""
    return DEFAULT_HEADERS[scheme] if chosen is None or scheme == "standard" else chosen


def sign(
    scheme: str,
    *,
    secrets: Sequence[str],
    message_id: str,
    timestamp: int,
    body: bytes,
    header: str | None = None,
) -> tuple[str, str]:
    """Sign a request and return the signature header's name and value.

    Every secret signs, newest first, so a receiver may hold any of them. ``message_id`` and
    ``timestamp`` must match the ``webhook-id`` and ``webhook-timestamp`` headers.
    """
    if not secrets:
        raise ValueError("a request needs at least one secret to be signed with")
    match scheme:
        case "standard":
            signed = f"{message_id}.{timestamp}.".encode() + body
            value = " ".join([f"v1,{_base64_hmac(secret, signed)}" for secret in secrets])
        case "stripe":
            value = _timestamped(secrets, timestamp, f"{timestamp}.".encode() + body)
        case "prefixed":
            value = _timestamped(secrets, timestamp, f"t={timestamp}.".encode() + body)
        case _:
            raise ValueError(f"there is no signature scheme {scheme!r}")
    return header_name(scheme, header), value


def _base64_hmac(secret: str, signed: bytes) -> str:
    key = _cached_key(secret)
    if key is None:
        raise ValueError("this secret cannot sign in the scheme 'standard'")
    return base64.b64encode(digest(key, signed)).decode("ascii")


def _timestamped(secrets: Sequence[str], timestamp: int, signed: bytes) -> str:
    # Receivers compare lower-case hex and split on commas, so do not add spaces.
    digests = [f"v1={digest(secret.encode(), signed).hex()}" for secret in secrets]
    return ",".join((f"t={timestamp}", *digests))


def _standard_key(secret: str) -> bytes | None:
    if not secret.startswith(_PREFIX):
        return None
    try:
        key = base64.b64decode(secret.removeprefix(_PREFIX), validate=True)
    except ValueError:
        return None
    return key if len(key) in _KEY_BYTES else None


_cached_key = lru_cache(maxsize=1024)(_standard_key)

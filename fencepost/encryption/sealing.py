"""Envelope encryption: each blob has its own data key, stored wrapped in its header.

======================  ======================================================================
1 byte                  version: 1, or 2 if the data was compressed with raw DEFLATE
4 bytes                 CRC-32 of the version, the key id's length and the key id
1 byte, 1 to 32 bytes   length of the key id, and the id of the keyring's wrapping key
4 bytes                 wrapping nonce, first part: the wrapping key's ``key_check_value``
8 bytes                 wrapping nonce, second part: random
48 bytes                data key (32 bytes) and tag, AES-256-GCM
4 bytes                 only in version 2: the size before compression, big-endian
12 bytes                nonce of the data
the rest                data and tag, AES-256-GCM
======================  ======================================================================

Future versions must keep the layout up to the key id. The CRC only distinguishes corruption,
which is permanent, from a key or version that this process does not have yet.

Keyring keys are never used directly. Each ``place`` (an event, a secret) derives its own key
with HKDF-Expand, so random nonces do not limit how much one keyring can encrypt. The data's AAD
excludes the key id, so rewrapping leaves the encrypted data unchanged. In version 2 it has a label
of its own and the size, so neither version nor size can be changed. SQL reads the size too, in
``fencepost_sealing_fault`` and the relay's ``outbox.sql``.

The check value distinguishes keys with the same id, which is common with names like ``key1``.
Releases up to 0.2.0 wrote a fully random nonce, which matches no check value.
"""

import os
import re
import zlib
from functools import lru_cache
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.hmac import HMAC

from fencepost.encryption import deflate
from fencepost.errors import KeyUnavailableError, UndecryptableError

KEY_BYTES: Final = 32
MAX_KEY_ID_LENGTH: Final = 32
KEY_ID_PATTERN: Final = re.compile(rf"[A-Za-z0-9_-]{{1,{MAX_KEY_ID_LENGTH}}}", re.ASCII)

_PLAIN_VERSION: Final = 1
_COMPRESSED_VERSION: Final = 2
_SIZE_BYTES: Final = 4
_NONCE_BYTES: Final = 12
_GCM_TAG_BYTES: Final = 16
_WRAPPED_KEY_BYTES: Final = KEY_BYTES + _GCM_TAG_BYTES
MAX_BLOB_HEADER_BYTES: Final = 6 + MAX_KEY_ID_LENGTH + _NONCE_BYTES + _WRAPPED_KEY_BYTES
"""The maximum header size. Rewrapping needs only this many bytes of a blob."""

_KEY_CHECK_VALUE_BYTES: Final = 4
_MAX_BIT_FLIPS_IN_CHECK_VALUE: Final = 4
"""A check value that differs in at most this many bits counts as corrupted, not as another key's.

The check values of two different keys are this close only once in 100,000 times.
"""

_DAMAGED_CIPHERTEXT_MESSAGE: Final = "this ciphertext was changed, moved or cut"


class WrongKeyError(KeyUnavailableError):
    """The blob was encrypted with a different key that has the same id."""


def join_length_prefixed(*parts: str | bytes) -> bytes:
    """Concatenate parts unambiguously by prefixing each with its length."""
    joined = b""
    for part in parts:
        raw = part.encode() if isinstance(part, str) else part
        joined += len(raw).to_bytes(4) + raw
    return joined


def hmac_sha256(key: bytes, data: bytes) -> bytes:
    """Return HMAC-SHA256.

    ``hmac.digest`` is slower: on every call it sets up the key and releases the GIL.
    """
    mac = _new_hmac_context(key).copy()
    mac.update(data)
    return mac.finalize()


@lru_cache(maxsize=1024)
def _new_hmac_context(key: bytes) -> HMAC:
    return HMAC(key, SHA256())


def derive_key(key: bytes, info: bytes) -> bytes:
    """Derive a 32-byte key with one block of HKDF-Expand and SHA-256 (RFC 5869, section 2.3).

    ``key`` must be 32 uniformly random bytes, because the extract step is skipped.
    """
    return hmac_sha256(key, info + b"\x01")


@lru_cache(maxsize=64)
def key_check_value(key: bytes) -> bytes:
    """Return 8 bytes that identify a key without revealing anything about it."""
    return derive_key(key, join_length_prefixed("fencepost.check-value.v1"))[:8]


def seal_blob(
    data: bytes,
    *,
    key: bytes,
    key_id: str,
    place: bytes,
    aad: bytes,
    compress: bool = False,
    thorough: bool = False,
) -> bytes:
    """Encrypt with a new data key. ``place`` is the AAD of that key, ``aad`` that of the data."""
    random = os.urandom(KEY_BYTES + _NONCE_BYTES)
    data_key = random[:KEY_BYTES]
    nonce = random[KEY_BYTES:]
    version = _PLAIN_VERSION
    size = b""
    if compress and (packed := deflate.pack(data, thorough=thorough)):
        version = _COMPRESSED_VERSION
        size = len(data).to_bytes(_SIZE_BYTES)
        aad = _compressed_aad(aad, len(data))
        data = packed
    head = _wrap_data_key(data_key, version, key=key, key_id=key_id, place=place)
    return head + size + nonce + AESGCM(data_key).encrypt(nonce, data, aad)


def unseal_blob(blob: bytes, *, key: bytes, place: bytes, aad: bytes) -> bytes:
    """Decrypt the result of ``seal_blob``, or raise UndecryptableError or WrongKeyError."""
    key_id = key_id_of_blob(blob)
    start = 6 + len(key_id) + _NONCE_BYTES + _WRAPPED_KEY_BYTES
    size = unpacked_size(blob)
    if size is not None:
        aad = _compressed_aad(aad, size)
        start += _SIZE_BYTES
    if len(blob) < start + _NONCE_BYTES + _GCM_TAG_BYTES:
        raise UndecryptableError(_DAMAGED_CIPHERTEXT_MESSAGE)
    data_key = _unwrap_data_key(blob, key, key_id, place)
    nonce = blob[start : start + _NONCE_BYTES]
    try:
        data = AESGCM(data_key).decrypt(nonce, blob[start + _NONCE_BYTES :], aad)
    except InvalidTag:
        raise UndecryptableError(_DAMAGED_CIPHERTEXT_MESSAGE) from None
    return data if size is None else deflate.unpack(data, size)


def unpacked_size(blob: bytes) -> int | None:
    """Return the size that a compressed blob states, unchecked. Return None for any other blob."""
    if not blob or blob[0] != _COMPRESSED_VERSION:
        return None
    start = 6 + int.from_bytes(blob[5:6]) + _NONCE_BYTES + _WRAPPED_KEY_BYTES
    return int.from_bytes(blob[start : start + _SIZE_BYTES])


def _compressed_aad(aad: bytes, size: int) -> bytes:
    return join_length_prefixed("fencepost.compressed.v1", size.to_bytes(_SIZE_BYTES), aad)


def rewrap_data_key(blob: bytes, *, old_key: bytes, key: bytes, key_id: str, place: bytes) -> bytes:
    """Wrap a blob's data key with a different key, leaving the bytes after the header unchanged."""
    data_key = _unwrap_data_key(blob, old_key, key_id_of_blob(blob), place)
    rest = blob[_offset_after_key_id(blob) + _NONCE_BYTES + _WRAPPED_KEY_BYTES :]
    return _wrap_data_key(data_key, blob[0], key=key, key_id=key_id, place=place) + rest


def key_id_of_blob(blob: bytes) -> str:
    """Return the id of the key that wraps ``blob``, after checking the header and its version."""
    return _key_id_from_header(blob[: 6 + int.from_bytes(blob[5:6])])


@lru_cache(maxsize=64)
def _key_id_from_header(blob: bytes) -> str:
    end = _offset_after_key_id(blob)
    if blob[0] > _COMPRESSED_VERSION:
        raise KeyUnavailableError(
            f"this is sealed in form {blob[0]}, newer than this version of Fencepost reads:"
            " upgrade this process"
        )
    key_id = blob[6:end].decode("ascii", "replace")
    if not KEY_ID_PATTERN.fullmatch(key_id):
        raise UndecryptableError(_DAMAGED_CIPHERTEXT_MESSAGE)
    return key_id


def key_wraps_blob(key: bytes, blob: bytes) -> bool:
    """Return whether ``key`` wraps ``blob``, without decrypting it."""
    start = _offset_after_key_id(blob)
    return (
        blob[start : start + _KEY_CHECK_VALUE_BYTES]
        == key_check_value(key)[:_KEY_CHECK_VALUE_BYTES]
    )


def _wrap_data_key(
    data_key: bytes, version: int, *, key: bytes, key_id: str, place: bytes
) -> bytes:
    label = bytes((len(key_id),)) + key_id.encode("ascii")
    check = zlib.crc32(bytes((version,)) + label)
    nonce = key_check_value(key)[:_KEY_CHECK_VALUE_BYTES] + os.urandom(
        _NONCE_BYTES - _KEY_CHECK_VALUE_BYTES
    )
    aad = join_length_prefixed("fencepost.data-key.v1", place, key_id)
    wrapped = AESGCM(derive_key(key, aad)).encrypt(nonce, data_key, aad)
    return bytes((version,)) + check.to_bytes(4, "big") + label + nonce + wrapped


def _unwrap_data_key(blob: bytes, key: bytes, key_id: str, place: bytes) -> bytes:
    start = 6 + len(key_id)
    nonce_end = start + _NONCE_BYTES
    end = start + _NONCE_BYTES + _WRAPPED_KEY_BYTES
    if len(blob) < end:
        raise UndecryptableError(_DAMAGED_CIPHERTEXT_MESSAGE)
    aad = join_length_prefixed("fencepost.data-key.v1", place, key_id)
    try:
        return AESGCM(derive_key(key, aad)).decrypt(blob[start:nonce_end], blob[nonce_end:end], aad)
    except InvalidTag:
        # The nonce starts with a check value that identifies the key. If it differs from this key's
        # in only a few bits, the blob is damaged, rather than sealed with another key.
        key_check = int.from_bytes(key_check_value(key)[:_KEY_CHECK_VALUE_BYTES], "big")
        blob_check = int.from_bytes(blob[start : start + _KEY_CHECK_VALUE_BYTES], "big")
        if (key_check ^ blob_check).bit_count() <= _MAX_BIT_FLIPS_IN_CHECK_VALUE:
            raise UndecryptableError(_DAMAGED_CIPHERTEXT_MESSAGE) from None
        raise WrongKeyError(f"another key that is also called {key_id} sealed this") from None


def _offset_after_key_id(blob: bytes) -> int:
    """Verify the header's CRC and return the offset just after the key id."""
    label = blob[5:6]
    if not label or not 1 <= label[0] <= MAX_KEY_ID_LENGTH or blob[0] < 1:
        raise UndecryptableError(_DAMAGED_CIPHERTEXT_MESSAGE)
    end = 6 + label[0]
    if len(blob) < end or zlib.crc32(blob[:1] + blob[5:end]) != int.from_bytes(blob[1:5], "big"):
        raise UndecryptableError(_DAMAGED_CIPHERTEXT_MESSAGE)
    return end

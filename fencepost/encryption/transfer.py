"""Seals secrets for another installation with HPKE (RFC 9180), given only its public key.

The key pair is derived from an endpoint key, so there is nothing more to store or back up. Public
keys and sealed values begin with that key's id.
"""

import base64
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, Self

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hpke
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

from fencepost.encryption import sealing
from fencepost.encryption.keyring import Keyring
from fencepost.errors import InvalidInputError, KeyUnavailableError, UndecryptableError

_HPKE_SUITE: Final = hpke.Suite(hpke.KEM.X25519, hpke.KDF.HKDF_SHA256, hpke.AEAD.AES_256_GCM)
_DOMAIN_SEPARATION_LABEL: Final = "fencepost.transfer.v1"
# Marks public keys, so that a secret key pasted by mistake is refused.
_PUBLIC_KEY_PREFIX: Final = "fppk:"


@dataclass(frozen=True, slots=True)
class RecipientPublicKey:
    """An installation's public key. ``str`` returns the text that ``parse`` reads."""

    key_id: str
    key: X25519PublicKey

    @classmethod
    def from_keyring(cls, keyring: Keyring) -> Self:
        """Return the public key that belongs to the keyring's sealing key."""
        return cls(
            keyring.sealing_key_id,
            _derive_private_keys(keyring, keyring.sealing_key_id)[0].public_key(),
        )

    @classmethod
    def parse(cls, text: str) -> Self:
        """Read a public key, or raise InvalidInputError."""
        with suppress(ValueError):
            if text.startswith(_PUBLIC_KEY_PREFIX):
                key_id, raw = _split_key_id_and_data(text.removeprefix(_PUBLIC_KEY_PREFIX))
                key = X25519PublicKey.from_public_bytes(raw)
                # A trial key exchange raises ValueError for an insecure (small-order) public key.
                X25519PrivateKey.generate().exchange(key)
                return cls(key_id, key)
        raise InvalidInputError(
            "key", "this is not a public key; run `fencepost keys public` on the other installation"
        )

    def seal(self, text: str) -> str:
        """Encrypt text so that only the installation with this key can read it."""
        return _join_key_id_and_data(
            self.key_id,
            _HPKE_SUITE.encrypt(text.encode(), self.key, _DOMAIN_SEPARATION_LABEL.encode()),
        )

    def __str__(self) -> str:
        return _PUBLIC_KEY_PREFIX + _join_key_id_and_data(self.key_id, self.key.public_bytes_raw())


def unseal_transferred_secret(keyring: Keyring, sealed: str) -> str:
    """Decrypt the result of ``RecipientPublicKey.seal``, or raise UndecryptableError."""
    with suppress(ValueError, KeyUnavailableError):
        key_id, blob = _split_key_id_and_data(sealed)
        for key in _derive_private_keys(keyring, key_id):
            with suppress(InvalidTag):
                return _HPKE_SUITE.decrypt(blob, key, _DOMAIN_SEPARATION_LABEL.encode()).decode()
    raise UndecryptableError(
        "this is damaged, or sealed for a key that is not here; export it again with --seal-for"
        " and the output of `fencepost keys public`"
    )


def _derive_private_keys(keyring: Keyring, key_id: str) -> list[X25519PrivateKey]:
    return [
        X25519PrivateKey.from_private_bytes(key)
        for key in keyring.derive_subkeys(key_id, _DOMAIN_SEPARATION_LABEL)
    ]


def _join_key_id_and_data(key_id: str, data: bytes) -> str:
    return f"{key_id}:{base64.b64encode(data).decode()}"


def _split_key_id_and_data(text: str) -> tuple[str, bytes]:
    key_id, _, data = "".join(text.split()).partition(":")
    if not sealing.KEY_ID_PATTERN.fullmatch(key_id):
        raise ValueError("no key id")
    return key_id, base64.b64decode(data, validate=True)

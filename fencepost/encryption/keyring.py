"""Keyrings and their settings syntax. The first key encrypts, and any key can decrypt."""

import base64
import hmac
import re
import secrets
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import groupby
from typing import Any, Final, Self, cast
from uuid import UUID

from fencepost.encryption import generated, sealing
from fencepost.encryption.kms import (
    SETTING_NAME_BY_PURPOSE,
    KeyPurpose,
    KmsClient,
    KmsKeyCache,
    WrappedKeyStore,
)
from fencepost.errors import KeyUnavailableError, SettingsError, UndecryptableError

AWS_KMS_PREFIX: Final = "aws-kms:"
_KMS_KEY_ID_PATTERN: Final = re.compile(
    r"arn:aws[a-z-]*:kms:[a-z0-9-]+:[0-9]{12}:(key/[A-Za-z0-9-]+|alias/[A-Za-z0-9/_-]+)"
    r"|alias/[A-Za-z0-9/_-]+|(mrk-)?[0-9a-f-]{32,36}",
    re.ASCII,
)
_KEY_LIST_SEPARATOR_PATTERN: Final = re.compile(r"\s*[,\n]\s*")
_MIN_DISTINCT_KEY_BYTES: Final = 8
"""A key with fewer distinct bytes is rejected as not random, such as a constant or a word.

For 32 random bytes, the odds of that are 1 in 10^37.
"""
TEST_KEYS: Final = "tests:ZmVuY2Vwb3N0IHRlc3RzOiBub3QgYSBzZWNyZXQgLi4="
TEST_KEYS_ADVICE: Final = (
    "Give the tests their own database, or their own schema: FENCEPOST_SCHEMA=webhooks_test. Or"
    " pass the workers' keys to fencepost.configure(keys=...); they then send what tests commit."
)
_DUPLICATE_KEY_ID_SUFFIX: Final = " (another)"

# The constant parts of a payload's associated data (AAD) are computed only once: the prefixes
# before the event id, and the encoded content type and event type after it.
_DATA_KEY_AAD_PREFIX: Final = sealing.join_length_prefixed("fencepost.event.v1", bytes(16))[:-16]
_PAYLOAD_AAD_PREFIX: Final = sealing.join_length_prefixed("fencepost.payload.v1", bytes(16))[:-16]
_join_content_and_event_type: Final = lru_cache(maxsize=1024)(sealing.join_length_prefixed)


class Keyring:
    """Encryption keys by id, usually built with ``Keyring.parse``.

    ``keys`` are the local keys in order, and ``wrapped`` those managed by AWS KMS. If several keys
    share an id, decryption tries each. The repr shows only ids. Python cannot wipe keys from
    memory.
    """

    __slots__ = ("_by_id", "_keys", "_local_sealing_key", "_mac_keys", "_setting", "wrapped")

    def __init__(
        self,
        keys: Sequence[tuple[str, bytes]],
        wrapped: KmsKeyCache | None = None,
        *,
        is_kms_first: bool = False,
        setting: str = "the keyring",
    ) -> None:
        self._setting: Final = setting
        self._keys: Final = tuple(keys)
        self._by_id: Final = {id_: [key for other, key in keys if other == id_] for id_, _ in keys}
        self._local_sealing_key: Final = None if is_kms_first else self._keys[0]
        self._mac_keys: Final[dict[bytes, bytes]] = {}
        self.wrapped: Final = wrapped

    @classmethod
    def parse(
        cls,
        text: str,
        *,
        purpose: KeyPurpose = "payloads",
        key_store: WrappedKeyStore | None = None,
    ) -> Self:
        """Build a keyring from the text of the setting for ``purpose``.

        ``key_store`` stores the KMS-wrapped keys. Producers have none.
        """
        name = SETTING_NAME_BY_PURPOSE[purpose]
        entries = ParsedKeySetting.parse(text, name=name)
        wrapped = None
        if entries.kms_keys:
            wrapped = KmsKeyCache(entries.kms_keys, purpose, kms=KmsClient(), key_store=key_store)
        return cls(entries.keys, wrapped, is_kms_first=entries.is_kms_first, setting=name)

    @staticmethod
    def generate_key_setting() -> str:
        """Return a setting value with one new random key."""
        key = base64.b64encode(secrets.token_bytes(sealing.KEY_BYTES)).decode("ascii")
        return f"k{secrets.token_hex(4)}:{key}"

    @property
    def key_ids(self) -> tuple[str, ...]:
        """All loaded key ids, sealing key first. A repeated id is listed as "id (another)"."""
        wrapped = () if self.wrapped is None else self.wrapped.loaded_key_ids
        first_key_by_id = dict(reversed(self._keys))
        labels = (
            id_ if first_key_by_id[id_] == key else id_ + _DUPLICATE_KEY_ID_SUFFIX
            for id_, key in self._keys
        )
        local_ids = dict.fromkeys(labels)
        return (*local_ids, *wrapped) if self._local_sealing_key else (*wrapped, *local_ids)

    @property
    def sealing_key_id(self) -> str:
        """The id of the sealing key. Raises KeyUnavailableError if AWS KMS cannot provide it."""
        return self._sealing_key()[0]

    def key_check_values(self, purpose: KeyPurpose) -> Sequence[str]:
        """Return a check value for each local key, which identifies it without revealing it."""
        return [_labelled_key_check_value(purpose, *key) for key in self._keys]

    def with_sealing_key_workers_have(
        self, rows: Sequence[Sequence[Any]], purpose: KeyPurpose
    ) -> Self:
        """Return a keyring that seals with the first key the workers also have.

        During a rollout, other processes may get a new key before the workers do. ``rows`` holds
        each worker's check values, or None if unknown. Raise KeyUnavailableError if no key matches.
        """
        if self._local_sealing_key is None or not rows or any(checks is None for (checks,) in rows):
            # Nothing to compare: the workers' keys are unknown, or this keyring seals with a
            # KMS-wrapped key, which workers read from the database.
            return self
        worker_checks = {check for (checks,) in rows for check in checks}
        for first in self._keys:
            if _labelled_key_check_value(purpose, *first) in worker_checks:
                others = [key for key in self._keys if key != first]
                return type(self)([first, *others], self.wrapped, setting=self._setting)
        if self._local_sealing_key in ParsedKeySetting.parse(TEST_KEYS, name=self._setting).keys:
            raise KeyUnavailableError(
                "A worker has run on this database, and lacks the key that testing.install() sets."
                f" {TEST_KEYS_ADVICE}"
            )
        our_key_id = self._local_sealing_key[0]
        worker_key_ids = sorted(
            {check.split(":")[1] for check in worker_checks if check.startswith(purpose)}
        )
        if our_key_id in worker_key_ids:
            problem = f"the workers have another key that is also called {our_key_id}"
        else:
            worker_ids = ", ".join(worker_key_ids) or "none like it"
            problem = f"the workers do not have key {our_key_id}, but {worker_ids}"
        fix = "give both sides the same keys, and keep any that may have encrypted something"
        raise KeyUnavailableError(f"{SETTING_NAME_BY_PURPOSE[purpose]}: {problem}: {fix}")

    @property
    def seals_with_kms_key(self) -> bool:
        """Whether the sealing key is wrapped by AWS KMS."""
        return self._local_sealing_key is None

    @property
    def kms_load_error(self) -> str | None:
        """The reason why AWS KMS keys are currently unavailable, or None."""
        return None if self.wrapped is None else self.wrapped.load_error

    @property
    def can_seal(self) -> bool:
        """Whether the sealing key is available."""
        try:
            return bool(self.sealing_key_id)
        except KeyUnavailableError:
            return False

    def prefetch_kms_keys(self, key_ids: Sequence[str]) -> None:
        """Load the sealing key and these keys from AWS KMS, so that using them never waits."""
        if self.wrapped is not None:
            wanted: Sequence[str | None] = [None, *key_ids] if self.seals_with_kms_key else key_ids
            self.wrapped.prefetch_keys(wanted)

    def __repr__(self) -> str:
        return f"Keyring({', '.join(self.key_ids)})"

    def seal_payload(
        self,
        data: bytes,
        *,
        event_id: UUID,
        content_type: str,
        event_type: str,
        compress: bool = False,
        thorough: bool = False,
    ) -> tuple[str, bytes]:
        """Encrypt a payload, bound to its event's id and types. Return the key id and the blob.

        ``compress`` compresses it first if that pays, and ``thorough`` spends more time on that.
        """
        key_id, key = self._sealing_key()
        place = _data_key_aad(event_id)
        aad = _payload_aad(event_id, content_type, event_type)
        blob = sealing.seal_blob(
            data, key=key, key_id=key_id, place=place, aad=aad, compress=compress, thorough=thorough
        )
        return key_id, blob

    def unseal_payload(
        self, blob: bytes, *, event_id: UUID, content_type: str, event_type: str
    ) -> bytes:
        """Decrypt a payload.

        Raises:
            KeyUnavailableError: The key is missing or the format is too new. Try again later.
            UndecryptableError: The blob was modified, moved or truncated. Never send it.
        """
        place = _data_key_aad(event_id)
        aad = _payload_aad(event_id, content_type, event_type)
        return self._try_each_key(
            blob, lambda key: sealing.unseal_blob(blob, key=key, place=place, aad=aad)
        )

    def rewrap_payload(self, blob: bytes, *, event_id: UUID) -> tuple[str, bytes]:
        """Rewrap a payload's data key with the sealing key. Raises like ``unseal_payload``.

        The payload is not decrypted, so the first ``sealing.MAX_BLOB_HEADER_BYTES`` bytes are
        enough.
        """
        return self.sealing_key_id, self._rewrap_with_sealing_key(blob, _data_key_aad(event_id))

    def seal_with_context(
        self, data: bytes, *, context: tuple[str, ...], compress: bool = False
    ) -> bytes:
        """Encrypt data, bound to a context such as ``("endpoint", subscription_id)``."""
        key_id, key = self._sealing_key()
        place = sealing.join_length_prefixed("fencepost.secret.v1", *context)
        return sealing.seal_blob(
            data, key=key, key_id=key_id, place=place, aad=place, compress=compress
        )

    def unseal_with_context(self, blob: bytes, *, context: tuple[str, ...]) -> bytes:
        """Decrypt the result of ``seal_with_context``. Raises like ``unseal_payload``."""
        place = sealing.join_length_prefixed("fencepost.secret.v1", *context)
        return self._try_each_key(
            blob, lambda key: sealing.unseal_blob(blob, key=key, place=place, aad=place)
        )

    def rewrap_with_context(self, blob: bytes, *, context: tuple[str, ...]) -> bytes:
        """Rewrap the data key of a blob from ``seal_with_context`` with the current sealing key."""
        return self._rewrap_with_sealing_key(
            blob, sealing.join_length_prefixed("fencepost.secret.v1", *context)
        )

    def compute_mac(self, *parts: str | bytes) -> bytes:
        """Return a keyed fingerprint: the key id's length, the key id and a 32-byte HMAC."""
        key_id, key = self._sealing_key()
        digest = sealing.hmac_sha256(
            self._derive_mac_key(key_id, key), sealing.join_length_prefixed(*parts)
        )
        return bytes((len(key_id),)) + key_id.encode("ascii") + digest

    def verify_mac(self, mac: bytes, *parts: str | bytes) -> bool:
        """Return whether ``mac`` is a fingerprint of ``parts``. Raises like ``unseal_payload``."""
        key_id = key_id_of_mac(mac)
        data = sealing.join_length_prefixed(*parts)
        digest = mac[1 + len(key_id) :]
        return any(
            hmac.compare_digest(
                digest, sealing.hmac_sha256(self._derive_mac_key(key_id, key), data)
            )
            for key in self._keys_with_id(key_id)
        )

    def derive_subkeys(self, key_id: str, purpose: str) -> list[bytes]:
        """Derive a key for ``purpose`` from each key with this id, or raise KeyUnavailableError."""
        return [
            sealing.derive_key(key, sealing.join_length_prefixed(purpose, key_id))
            for key in self._keys_with_id(key_id)
        ]

    def key_id_of_blob(self, blob: bytes) -> str:
        """Return the id of the key that wraps ``blob``, as ``key_ids`` lists it.

        If several keys share the id, blobs from releases up to 0.2.0 count as "id (another)".
        """
        key_id = sealing.key_id_of_blob(blob)
        keys = self._by_id.get(key_id, [])
        is_first = len(keys) < 2 or sealing.key_wraps_blob(keys[0], blob)  # noqa: PLR2004
        return key_id if is_first else key_id + _DUPLICATE_KEY_ID_SUFFIX

    def may_have_wrong_key_for_blob(self, blob: bytes) -> bool:
        """Return whether the keyring has ``blob``'s key id, but apparently with a different key.

        Only decrypting tells for sure, because the oldest blobs have no check value.
        """
        keys = self._by_id.get(sealing.key_id_of_blob(blob), [])
        return bool(keys) and not any(sealing.key_wraps_blob(key, blob) for key in keys)

    def has_key(self, key_id: str) -> bool:
        """Return whether a key is available."""
        try:
            self._keys_with_id(key_id.removesuffix(_DUPLICATE_KEY_ID_SUFFIX))
        except KeyUnavailableError:
            return False
        return True

    def _rewrap_with_sealing_key(self, blob: bytes, place: bytes) -> bytes:
        key_id, key = self._sealing_key()
        return self._try_each_key(
            blob,
            lambda old: sealing.rewrap_data_key(
                blob, old_key=old, key=key, key_id=key_id, place=place
            ),
        )

    def _sealing_key(self) -> tuple[str, bytes]:
        if self._local_sealing_key is not None:
            return self._local_sealing_key
        wrapped = cast("KmsKeyCache", self.wrapped)
        key_id = wrapped.sealing_key_id()
        return key_id, wrapped.get_key(key_id)

    def _try_each_key[T](self, blob: bytes, use: Callable[[bytes], T]) -> T:
        """Call ``use`` with each key that has ``blob``'s key id, until one is the right key."""
        *others, last = self._keys_with_id(sealing.key_id_of_blob(blob))
        for key in others:
            with suppress(sealing.WrongKeyError):
                return use(key)
        try:
            return use(last)
        except sealing.WrongKeyError as error:
            raise sealing.WrongKeyError(f"{error}: append that key to {self._setting}") from None

    def _keys_with_id(self, key_id: str) -> Sequence[bytes]:
        if keys := self._by_id.get(key_id):
            return keys
        if self.wrapped is not None:
            return [self.wrapped.get_key(key_id)]
        raise KeyUnavailableError(
            f"key {key_id} sealed this and is not in {self._setting}: put it back"
        )

    def _derive_mac_key(self, key_id: str, key: bytes) -> bytes:
        if key not in self._mac_keys:
            info = sealing.join_length_prefixed("fencepost.mac.v1", key_id)
            self._mac_keys[key] = sealing.derive_key(key, info)
        return self._mac_keys[key]


def key_id_of_mac(mac: bytes) -> str:
    """Return the id of the key that made a fingerprint, or raise UndecryptableError."""
    key_id = mac[1 : 1 + mac[0]].decode("ascii", "replace") if mac else ""
    if not sealing.KEY_ID_PATTERN.fullmatch(key_id):
        raise UndecryptableError("this is not a fingerprint that Fencepost made")
    return key_id


def _labelled_key_check_value(purpose: KeyPurpose, key_id: str, key: bytes) -> str:
    return f"{purpose}:{key_id}:{sealing.key_check_value(key).hex()}"


def _data_key_aad(event_id: UUID) -> bytes:
    return _DATA_KEY_AAD_PREFIX + event_id.bytes


def _payload_aad(event_id: UUID, content_type: str, event_type: str) -> bytes:
    return (
        _PAYLOAD_AAD_PREFIX
        + event_id.bytes
        + _join_content_and_event_type(content_type, event_type)
    )


@dataclass(frozen=True, slots=True)
class ParsedKeySetting:
    """A parsed key setting: local keys and AWS KMS keys (id, alias or ARN), each in order."""

    keys: Sequence[tuple[str, bytes]] = field(repr=False)
    kms_keys: tuple[str, ...]
    is_kms_first: bool

    @classmethod
    def parse(cls, text: str, *, name: str) -> Self:
        """Parse a list of ``id:base64key``, ``aws-kms:<key id>`` and generated secrets.

        Raise SettingsError with one line per problem. Messages never include a key.
        """
        keys: list[tuple[str, bytes]] = []
        kms_keys: list[str] = []
        errors = []
        entries = _split_key_list(text)
        for position, entry in enumerate(entries, start=1):
            try:
                if entry.startswith(AWS_KMS_PREFIX):
                    _add_kms_key(entry.removeprefix(AWS_KMS_PREFIX), position, kms_keys)
                else:
                    _add_local_key(entry, position, keys)
            except ValueError as error:
                errors.append(f"{name}: {error}")
        if errors:
            raise SettingsError("\n".join(errors))
        return cls(keys, tuple(kms_keys), entries[0].startswith(AWS_KMS_PREFIX))


def _split_key_list(text: str) -> list[str]:
    """Split at commas and newlines. A line that is one generated secret keeps its commas."""
    lines = [line.strip() for line in text.strip().split("\n")]
    entries = []
    for is_secret, group in groupby(lines, _is_punctuated_secret):
        if is_secret:
            entries += list(group)
        else:
            entries += _KEY_LIST_SEPARATOR_PATTERN.split("\n".join(group))
    return entries


def _is_punctuated_secret(line: str) -> bool:
    return generated.PUNCTUATED_SECRET_PATTERN.fullmatch(line) is not None


def _add_kms_key(kms_key: str, position: int, kms_keys: list[str]) -> None:
    if not _KMS_KEY_ID_PATTERN.fullmatch(kms_key):
        raise ValueError(
            f"entry {position} must name a key in AWS KMS by its id, by its ARN or as alias/NAME"
        )
    if kms_key in kms_keys:
        raise ValueError(f"entry {position} names a key in AWS KMS that is already listed")
    kms_keys.append(kms_key)


def _key_from_generated_secret(text: str) -> tuple[str, bytes]:
    """Derive an id and a key. Stored data depends on both, so this must never change."""
    key = _decode_key(text)
    if len(key) != sealing.KEY_BYTES:
        key = sealing.hmac_sha256(b"fencepost.generated-key.v1", text.encode())  # HKDF-Extract
    return f"k{sealing.key_check_value(key)[:4].hex()}", key


def _decode_key(encoded: str) -> bytes:
    try:
        return base64.b64decode(encoded, validate=True)
    except ValueError:
        return b""


def _read_local_key(entry: str, position: int) -> tuple[str, bytes]:
    if generated.looks_random(entry):
        return _key_from_generated_secret(entry)
    if generated.GENERATED_SECRET_PATTERN.fullmatch(entry):
        raise ValueError(f"entry {position} is not random enough: {generated.GENERATING_ADVICE}")
    key_id, colon, encoded = entry.partition(":")
    if not colon or not sealing.KEY_ID_PATTERN.fullmatch(key_id):
        raise ValueError(
            f"entry {position} must be id:base64key, the id made of 1 to"
            f" {sealing.MAX_KEY_ID_LENGTH} letters, digits, _ and -; or a generated secret of at"
            " least 32 letters and digits"
        )
    return key_id, _decode_key(encoded)


def _add_local_key(entry: str, position: int, keys: list[tuple[str, bytes]]) -> None:
    key_id, key = _read_local_key(entry, position)
    if len(key) != sealing.KEY_BYTES:
        problem = f"must be base64 of exactly {sealing.KEY_BYTES} bytes"
    elif len(set(key)) < _MIN_DISTINCT_KEY_BYTES:
        problem = "is not random: make one with `openssl rand -base64 32`"
    elif (key_id, key) in keys:
        problem = "is given twice"
    elif any(key == other for _, other in keys):
        problem = "has the key of another id: each needs its own"
    else:
        keys.append((key_id, key))
        return
    raise ValueError(f"key {key_id} {problem}")

"""The keys that seal and open: the first seals, all of them open."""

from __future__ import annotations

import base64
import binascii
import hmac
import re
import secrets
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final, Self, TypeVar, cast
from uuid import UUID

from fencepost.encryption import sealing
from fencepost.encryption.kms import SETTINGS, Kms, Purpose, Shelf, WrappedKeys
from fencepost.errors import KeyUnavailableError, SettingsError, UndecryptableError

_ANOTHER: Final = " (another)"
_T = TypeVar("_T")


class Keyring:
    """Keys by id. Made by ``Keyring.parse``.

    Several keys may have the same id: each of them is tried.
    It shows the ids of its keys, never the keys. Python cannot promise to wipe them from memory.

    Args:
        keys: ids and keys of the setting, in its order.
        wrapped: those that AWS KMS wraps, where the setting names it.
        is_kms_first: the newest of these seals, and not the first of ``keys``.
    """

    __slots__ = ("_first", "_keys", "_mac_keys", "wrapped")

    def __init__(
        self,
        keys: Sequence[tuple[str, bytes]],
        wrapped: WrappedKeys | None = None,
        *,
        is_kms_first: bool = False,
    ) -> None:
        self._keys: Final = tuple(keys)
        self._first: Final = None if is_kms_first else self._keys[0]
        self._mac_keys: Final[dict[bytes, bytes]] = {}
        self.wrapped: Final = wrapped

    @classmethod
    def parse(
        cls,
        text: str,
        *,
        name: str = "FENCEPOST_KEYS",
        purpose: Purpose = "payloads",
        shelf: Shelf | None = None,
    ) -> Self:
        """Read ``id:base64key`` and ``aws-kms:<key id>``, with commas between.

        Args:
            text: of the setting.
            name: of the setting, for the message.
            purpose: of the setting.
            shelf: where the keys that KMS wraps lie; None for a producer.

        Raises:
            SettingsError: one line for each fault; keys are never quoted.
        """
        found = Entries.parse(text, name=name)
        wrapped = None
        if found.kms_keys:
            wrapped = WrappedKeys(found.kms_keys, purpose, kms=Kms(), shelf=shelf)
        return cls(found.keys, wrapped, is_kms_first=found.is_kms_first)

    @staticmethod
    def generate() -> str:
        """Make the text of a keyring with one fresh key."""
        key = base64.b64encode(secrets.token_bytes(sealing.KEY_BYTES)).decode("ascii")
        return f"k{secrets.token_hex(4)}:{key}"

    @property
    def key_ids(self) -> tuple[str, ...]:
        """The ids of all keys that are here; of those of the setting, the first seals.

        Of several keys with one id, the others than the first are all listed as "id (another)".
        """
        wrapped = () if self.wrapped is None else self.wrapped.ids
        firsts = dict(reversed(self._keys))
        ours = tuple(
            dict.fromkeys(
                key_id if firsts[key_id] == key else key_id + _ANOTHER for key_id, key in self._keys
            )
        )
        return (*ours, *wrapped) if self._first else (*wrapped, *ours)

    @property
    def sealing_id(self) -> str:
        """The id of the key that seals.

        Raises:
            KeyUnavailableError: AWS KMS has it, and does not give it; says why.
        """
        return self._sealing_key()[0]

    def checks(self, purpose: Purpose) -> Sequence[str]:
        """Return a check value for each key of the setting, which reveals nothing about it."""
        return [_check(purpose, *key) for key in self._keys]

    def for_workers(self, rows: Sequence[Sequence[Any]], purpose: Purpose) -> Self:
        """Return the same keys, sealing with the first that workers have.

        While a new key is rolled out, other programs may have it before the workers do.

        Args:
            rows: the check values of each worker, or None where they are unknown.
            purpose: of these keys.

        Raises:
            KeyUnavailableError: the workers have none of them.
        """
        if self._first is None or not rows or any(checks is None for (checks,) in rows):
            return self  # workers find keys of AWS KMS in the database
        known = {check for (checks,) in rows for check in checks}
        for first in self._keys:
            if _check(purpose, *first) in known:
                others = [key for key in self._keys if key != first]
                return type(self)([first, *others], self.wrapped)
        ours = self._first[0]
        theirs = sorted({check.split(":")[1] for check in known if check.startswith(purpose)})
        what = (
            f"the workers have another key that is also called {ours}"
            if ours in theirs
            else f"the workers do not have key {ours}, but {', '.join(theirs) or 'none like it'}"
        )
        raise KeyUnavailableError(f"{SETTINGS[purpose]}: {what}: copy this setting from them")

    @property
    def is_kms_first(self) -> bool:
        """Whether what seals is a key that AWS KMS wraps."""
        return self._first is None

    @property
    def trouble(self) -> str | None:
        """Why AWS KMS has not given a key that was asked for; None: it gives what is asked."""
        return None if self.wrapped is None else self.wrapped.trouble

    @property
    def can_seal(self) -> bool:
        """Whether the key that seals is to be had now."""
        try:
            return bool(self.sealing_id)
        except KeyUnavailableError:
            return False

    def __repr__(self) -> str:
        return f"Keyring({', '.join(self.key_ids)})"

    def seal_payload(
        self, data: bytes, *, event_id: UUID, content_type: str, event_type: str
    ) -> tuple[str, bytes]:
        """Seal an event's payload.

        Args:
            data: the payload as published.
            event_id: with ``content_type`` and ``event_type``, what it is bound to.
            content_type: as published.
            event_type: as published.

        Returns:
            The id of the key that wraps, and the sealed form.
        """
        key_id, key = self._sealing_key()
        sealed = sealing.seal(
            data,
            key=key,
            key_id=key_id,
            place=_event(event_id),
            aad=_payload(event_id, content_type, event_type),
        )
        return key_id, sealed

    def open_payload(
        self, blob: bytes, *, event_id: UUID, content_type: str, event_type: str
    ) -> bytes:
        """Open an event's payload.

        Raises:
            KeyUnavailableError: its key, or a version that reads its form, is not here: wait.
            UndecryptableError: it was changed, moved or cut: never send it.
        """
        place, aad = _event(event_id), _payload(event_id, content_type, event_type)
        return self._try(blob, lambda key: sealing.unseal(blob, key=key, place=place, aad=aad))

    def rewrap_payload(self, blob: bytes, *, event_id: UUID) -> tuple[str, bytes]:
        """Wrap a payload's data key under the first key, without opening the payload.

        Args:
            blob: the sealed form, or its first ``sealing.HEAD_MAX`` bytes.
            event_id: whose it is.

        Raises:
            KeyUnavailableError: its present key is not here.
            UndecryptableError: its wrapped key was changed or moved.
        """
        return self.sealing_id, self._rewrap(blob, _event(event_id))

    def seal(self, data: bytes, *, context: tuple[str, ...]) -> bytes:
        """Seal a secret, a URL, headers or a response.

        Args:
            data: any bytes.
            context: what it is and whose, e.g. ``("endpoint", subscription_id)``.
        """
        key_id, key = self._sealing_key()
        place = sealing.bind("fencepost.secret.v1", *context)
        return sealing.seal(data, key=key, key_id=key_id, place=place, aad=place)

    def open(self, blob: bytes, *, context: tuple[str, ...]) -> bytes:
        """Open what ``seal`` made, with the same context.

        Raises:
            KeyUnavailableError: its key, or a version that reads its form, is not here: wait.
            UndecryptableError: it was changed, moved or cut.
        """
        place = sealing.bind("fencepost.secret.v1", *context)
        return self._try(blob, lambda key: sealing.unseal(blob, key=key, place=place, aad=place))

    def rewrap(self, blob: bytes, *, context: tuple[str, ...]) -> bytes:
        """Wrap under the first key what ``seal`` made, as ``rewrap_payload`` does."""
        return self._rewrap(blob, sealing.bind("fencepost.secret.v1", *context))

    def mac(self, *parts: str | bytes) -> bytes:
        """Make a keyed fingerprint of ``parts``: without the key nothing can be guessed from it.

        Returns:
            The id of the key, after its length, then 32 bytes.
        """
        key_id, key = self._sealing_key()
        digest = hmac.digest(self._mac_key(key_id, key), sealing.bind(*parts), "sha256")
        return bytes((len(key_id),)) + key_id.encode("ascii") + digest

    def verify_mac(self, mac: bytes, *parts: str | bytes) -> bool:
        """Tell whether ``mac`` was made of the same parts, under any key of this keyring.

        Raises:
            KeyUnavailableError: the key that made it is not here.
            UndecryptableError: this is not what ``mac`` makes.
        """
        key_id = mac_key_id(mac)
        data, given = sealing.bind(*parts), mac[1 + len(key_id) :]
        return any(
            hmac.compare_digest(given, hmac.digest(self._mac_key(key_id, key), data, "sha256"))
            for key in self._named(key_id)
        )

    def key_id_of(self, blob: bytes) -> str:
        """Return which key wraps ``blob``, as ``key_ids`` lists it.

        Where several have its id, what releases up to 0.2.0 sealed counts as another's.

        Raises:
            KeyUnavailableError: a newer Fencepost sealed it.
            UndecryptableError: this is no sealed form, or its head is damaged.
        """
        key_id = sealing.key_id_of(blob)
        keys = [key for other_id, key in self._keys if other_id == key_id]
        is_first = len(keys) < 2 or sealing.is_wrapped_by(keys[0], blob)  # noqa: PLR2004
        return key_id if is_first else key_id + _ANOTHER

    def has(self, key_id: str) -> bool:
        """Tell whether a key is to be had now."""
        try:
            self._named(key_id.removesuffix(_ANOTHER))
        except KeyUnavailableError:
            return False
        return True

    def _rewrap(self, blob: bytes, place: bytes) -> bytes:
        key_id, key = self._sealing_key()
        return self._try(
            blob,
            lambda old: sealing.rewrap(blob, old_key=old, key=key, key_id=key_id, place=place),
        )

    def _sealing_key(self) -> tuple[str, bytes]:
        if self._first is not None:
            return self._first
        wrapped = cast("WrappedKeys", self.wrapped)
        key_id = wrapped.sealing_id()
        return key_id, wrapped.find(key_id)

    def _try(self, blob: bytes, use: Callable[[bytes], _T]) -> _T:
        """Call ``use`` with the key that wraps ``blob``, trying all that have its id."""
        *others, last = self._named(sealing.key_id_of(blob))
        for key in others:
            with suppress(sealing.WrongKeyError):
                return use(key)
        return use(last)

    def _named(self, key_id: str) -> Sequence[bytes]:
        found = [key for other_id, key in self._keys if other_id == key_id]
        if found:
            return found
        if self.wrapped is not None:
            return [self.wrapped.find(key_id)]
        raise KeyUnavailableError(
            f"key {key_id} sealed this and is not in the keyring: put it back"
        )

    def _mac_key(self, key_id: str, key: bytes) -> bytes:
        """Derive the key of fingerprints, once."""
        if key not in self._mac_keys:
            info = sealing.bind("fencepost.mac.v1", key_id)
            self._mac_keys[key] = sealing.derive(key, info)
        return self._mac_keys[key]


def mac_key_id(mac: bytes) -> str:
    """Read which key made a fingerprint.

    Raises:
        UndecryptableError: this is not what ``Keyring.mac`` makes.
    """
    key_id = mac[1 : 1 + mac[0]].decode("ascii", "replace") if mac else ""
    if not sealing.KEY_ID.fullmatch(key_id):
        raise UndecryptableError("this is not a fingerprint that Fencepost made")
    return key_id


def _check(purpose: Purpose, key_id: str, key: bytes) -> str:
    return f"{purpose}:{key_id}:{sealing.check_value(key).hex()}"


def _event(event_id: UUID) -> bytes:
    return sealing.bind("fencepost.event.v1", event_id.bytes)


def _payload(event_id: UUID, content_type: str, event_type: str) -> bytes:
    return sealing.bind("fencepost.payload.v1", event_id.bytes, content_type, event_type)


# How a setting of keys is written: ``id:base64key`` and ``aws-kms:<key id>``.
#
# Between them are commas, or line ends in a file.

AWS_KMS: Final = "aws-kms:"

_KMS_KEY: Final = re.compile(
    r"arn:aws[a-z-]*:kms:[a-z0-9-]+:[0-9]{12}:(key/[A-Za-z0-9-]+|alias/[A-Za-z0-9/_-]+)"
    r"|alias/[A-Za-z0-9/_-]+|(mrk-)?[0-9a-f-]{32,36}",
    re.ASCII,
)
_BETWEEN: Final = re.compile(r"\s*[,\n]\s*")
_FEWEST_DIFFERENT_BYTES: Final = 8
"""Of 32 random bytes fewer differ once in 10^37 times; a constant or a typed word has fewer."""


@dataclass(frozen=True, slots=True)
class Entries:
    """What a setting of keys names, each kind in the order of the setting.

    Attributes:
        keys: ids and keys that are in the setting itself. Two keys may have the same id.
        kms_keys: those in AWS KMS: an id, an alias or an ARN.
        is_kms_first: one of these stands first, and so seals.
    """

    keys: Sequence[tuple[str, bytes]] = field(repr=False)
    kms_keys: tuple[str, ...]
    is_kms_first: bool

    @classmethod
    def parse(cls, text: str, *, name: str) -> Self:
        """Read a setting.

        Args:
            text: ids of 1 to 32 letters, digits, ``_`` and ``-``; keys of exactly 32 bytes.
            name: of the setting, for the message.

        Raises:
            SettingsError: one line for each fault; keys are never quoted.
        """
        keys: list[tuple[str, bytes]] = []
        kms_keys: dict[str, None] = {}
        faults = []
        entries = _BETWEEN.split(text.strip())
        for place, entry in enumerate(entries, start=1):
            try:
                if entry.startswith(AWS_KMS):
                    _take_kms_key(entry.removeprefix(AWS_KMS), place, kms_keys)
                else:
                    _take_key(entry, place, keys)
            except ValueError as error:
                faults.append(f"{name}: {error}")
        if faults:
            raise SettingsError("\n".join(faults))
        return cls(keys, tuple(kms_keys), entries[0].startswith(AWS_KMS))


def _take_kms_key(kms_key: str, place: int, known: dict[str, None]) -> None:
    if not _KMS_KEY.fullmatch(kms_key):
        raise ValueError(
            f"entry {place} must name a key in AWS KMS by its id, by its ARN or as alias/NAME"
        )
    if kms_key in known:
        raise ValueError(f"entry {place} names a key in AWS KMS that stands there already")
    known[kms_key] = None


def _take_key(entry: str, place: int, known: list[tuple[str, bytes]]) -> None:
    key_id, colon, encoded = entry.partition(":")
    if not colon or not sealing.KEY_ID.fullmatch(key_id):
        raise ValueError(
            f"entry {place} must be id:base64key, the id made of 1 to"
            f" {sealing.KEY_ID_MAX} letters, digits, _ and -"
        )
    key = _decode(encoded)
    if key is None:
        fault = f"must be base64 of exactly {sealing.KEY_BYTES} bytes"
    elif len(set(key)) < _FEWEST_DIFFERENT_BYTES:
        fault = "is not random: make one with `openssl rand -base64 32`"
    elif (key_id, key) in known:
        fault = "is given twice"
    elif any(key == other for _, other in known):
        fault = "has the key of another id: each needs its own"
    else:
        known.append((key_id, key))
        return
    raise ValueError(f"key {key_id} {fault}")


def _decode(encoded: str) -> bytes | None:
    try:
        key = base64.b64decode(encoded, validate=True)
    except (binascii.Error, ValueError):
        return None
    return key if len(key) == sealing.KEY_BYTES else None

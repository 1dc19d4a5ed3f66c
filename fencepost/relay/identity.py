"""Tells a repeated outbox row from another row that has the same event id.

The first row keeps the id. A row with other content gets an id derived from that content, so it is
recognised in turn. A derived id differs only in its last bytes: one index probe finds all of them.
"""

import hashlib
import json
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final
from uuid import UUID

from fencepost import events
from fencepost.encryption.keyring import Keyring
from fencepost.encryption.references import unseal_refs
from fencepost.errors import InvalidInputError, KeyUnavailableError, UndecryptableError
from fencepost.relay import rows
from fencepost.relay.rows import Row

_DERIVED_BYTES: Final = 6  # as in `find_taken_ids` of intake.sql
_MAC_PURPOSE: Final = "fencepost.refused-row.v1"
_CLOCK_ERROR_SECONDS: Final = 1.0
_UNREADABLE: Final = (KeyUnavailableError, UndecryptableError)


class Match(Enum):
    """How a row compares with what is stored under an id."""

    SAME = auto()
    OTHER = auto()
    UNKNOWN = auto()


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredEvent:
    """An event, without its payload. ``published`` is on the clock of ``Row.published``."""

    id: UUID
    tenant: str | None
    event_type: str
    content_type: str
    subscription: UUID | None
    idempotency_key: str | None
    size: int
    mac: bytes | None
    sealed_refs: bytes | None
    clear_refs: Mapping[str, str] | None
    is_erased: bool
    published: float

    def compare(self, row: Row, keyring: Keyring, read: Callable[[], bytes | None]) -> Match:
        """Compare with a row. ``read`` returns the sealed payload, if the MAC cannot decide."""
        if row.is_left or not self._has_fields_of(row):
            return Match.OTHER
        if row.encrypted is not None:
            return _match_by_time(row, self.published)
        answers = (self._has_payload_of(row, keyring, read), self._has_refs_of(row, keyring))
        if False in answers:
            return Match.OTHER
        is_undated_twin = self.is_erased and answers[0] and row.undated_since is not None
        if None not in answers or is_undated_twin:
            return Match.SAME
        return _match_by_time(row, self.published) if self.is_erased else Match.UNKNOWN

    def _has_fields_of(self, row: Row) -> bool:
        key = str(self.id) if row.idempotency_key is None else row.idempotency_key
        ours = (self.tenant, self.event_type, self.content_type, self.subscription)
        return self.idempotency_key in {None, key} and ours == _fields(row)

    def _has_payload_of(
        self, row: Row, keyring: Keyring, read: Callable[[], bytes | None]
    ) -> bool | None:
        bodies = _bodies(row)
        if [len(body) for body in bodies] != [self.size]:
            return False
        types = {"event_type": self.event_type, "content_type": self.content_type}
        with suppress(*_UNREADABLE):
            if self.mac and events.matches_idempotency_fingerprint(
                keyring, self.mac, payload=bodies[0], **types
            ):
                return True
            # A MAC also fails if its key was replaced under the same id, so prefer the payload.
            if self.mac and self.is_erased:
                return False
        with suppress(*_UNREADABLE):
            if sealed := read():
                return keyring.unseal_payload(sealed, event_id=self.id, **types) == bodies[0]
        return None

    def _has_refs_of(self, row: Row, keyring: Keyring) -> bool | None:
        try:
            refs = rows.parse_refs(row.refs) or {}
        except InvalidInputError:
            return False
        if self.sealed_refs is not None:
            with suppress(*_UNREADABLE):
                return unseal_refs(keyring, self.id, self.sealed_refs) == refs
            return None
        if refs and self.is_erased and not self.clear_refs:
            return None
        return refs == (self.clear_refs or {})


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredRefusal:
    """A refused or discarded row, without its content. ``is_ours``: it came from this source."""

    id: UUID
    tenant: str | None
    event_type: str | None
    state: str
    is_ours: bool
    left_row_id: int | None
    mac: bytes | None
    published: float

    def compare(self, row: Row, keyring: Keyring, read: Callable[[], bytes | None]) -> Match:
        """Compare with a row. ``read`` returns the sealed copy, if the MAC cannot decide."""
        if self.left_row_id is not None or row.is_left:
            return Match.SAME if self.is_ours and self.left_row_id == row.id else Match.OTHER
        is_discarded = self.state == "discarded"
        with suppress(*_UNREADABLE):
            if self.mac and keyring.verify_mac(self.mac, _MAC_PURPOSE, digest(row)):
                return Match.SAME
            if self.mac and is_discarded and row.encrypted is None:
                return Match.OTHER
        with suppress(*_UNREADABLE):
            if not is_discarded and (sealed := read()):
                copy = rows.unseal_refused_row(sealed, keyring, event_id=self.id)
                if not (copy.was_encrypted and row.encrypted):
                    return Match.SAME if digest(copy) == digest(row) else Match.OTHER
        names = (rows.tenant_if_valid(row, "utf-8"), rows.event_type_if_valid(row))
        if names != (self.tenant, self.event_type):
            return Match.OTHER
        is_gone = is_discarded or row.encrypted is not None
        return _match_by_time(row, self.published) if is_gone else Match.UNKNOWN


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredKey:
    """An idempotency key that is in use, with the fingerprint and address of its event."""

    event_id: UUID
    mac: bytes | None
    subscription: UUID | None

    def is_repeated_by(self, row: Row, keyring: Keyring) -> bool:
        """Return whether a decrypted row is known to have that event's content."""
        bodies = _bodies(row)
        if self.mac is None or len(bodies) != 1 or row.subscription != self.subscription:
            return False
        types = {"event_type": row.event_type, "content_type": _content_type(row)}
        with suppress(*_UNREADABLE, UnicodeError):
            return events.matches_idempotency_fingerprint(
                keyring, self.mac, payload=bodies[0], **types
            )
        return False


def digest(row: Row) -> bytes:
    """Hash a row's content. Ids are derived from this, so it must never change."""
    bodies = _bodies(row)
    left_id = row.id if row.is_left else None
    head = [*_fields(row), row.idempotency_key, row.refs, left_id, *map(len, bodies)]
    return hashlib.sha256(b"".join([json.dumps(head, default=str).encode(), *bodies])).digest()


def derive_id(taken: UUID, row: Row) -> UUID:
    """Return the id for a row that cannot have the id ``taken``."""
    tail = hashlib.sha256(taken.bytes + digest(row)).digest()[:_DERIVED_BYTES]
    return UUID(bytes=taken.bytes[:-_DERIVED_BYTES] + tail)


def compute_mac(row: Row, keyring: Keyring) -> bytes:
    """Return the fingerprint by which a refused row is recognised, also after its discard."""
    return keyring.compute_mac(_MAC_PURPOSE, digest(row))


def _fields(row: Row) -> tuple[object, ...]:
    return row.tenant, row.event_type, _content_type(row), row.subscription


def _content_type(row: Row) -> str:
    return events.JSON_CONTENT_TYPE if row.content_type is None else row.content_type


def _bodies(row: Row) -> list[bytes]:
    return [body for body in (row.payload, row.binary_payload, row.encrypted) if body is not None]


def _match_by_time(row: Row, published: float) -> Match:
    """Decide for content that is gone: a row that was inserted later is not the one that had it."""
    is_later = (row.inserted or row.published) > published + _CLOCK_ERROR_SECONDS
    return Match.UNKNOWN if is_later else Match.SAME

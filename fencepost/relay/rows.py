"""Validates, encrypts and decrypts the rows of an application's outbox table."""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime
from enum import StrEnum
from functools import lru_cache
from typing import Final, NamedTuple
from uuid import UUID

from fencepost import events, traces
from fencepost.catalogue import json_schemas
from fencepost.encryption.keyring import Keyring
from fencepost.errors import InvalidInputError, KeyUnavailableError, UndecryptableError

_LENGTH_PREFIX_BYTES: Final = 4
_TEXT_COLUMNS: Final = (
    "event_type",
    "tenant",
    "content_type",
    "idempotency_key",
    "refs",
    "traceparent",
)
_PAYLOAD_COLUMNS: Final = ("payload", "binary_payload", "encrypted")


class RefusalCode(StrEnum):
    """Why a row was refused."""

    INVALID = "invalid"
    TOO_LARGE = "too_large"
    INVALID_JSON = "invalid_json"
    SCHEMA_MISMATCH = "schema_mismatch"
    KEY_REUSED = "key_reused"
    NOT_ENCRYPTED = "not_encrypted"
    KEY_MISSING = "key_missing"
    UNDECRYPTABLE = "undecryptable"
    TENANT_REMOVED = "tenant_removed"


class RowRefusedError(Exception):
    """A row cannot become an event. The message never quotes its content."""

    def __init__(self, code: RefusalCode, reason: str) -> None:
        super().__init__(reason)
        self.code = code


@dataclass(slots=True, kw_only=True)  # not frozen, which would slow down every read
class Row:
    """A row of an outbox table as the application wrote it, not yet validated.

    Attributes:
        id: the row's id in the outbox table.
        event_id: the id for the row's event, which is the same each time the row is read.
        stored_id: the column ``event_id``, which equals ``event_id`` unless it is not a UUIDv7.
        original_id: the event id that it came with, if other content had that already.
        relayed_at: the column of that name in Unix seconds, if the row was read as a kept one.
        published: when it was published, on this process's monotonic clock.
        inserted: when it was inserted, if known. That is earlier if it was committed late.
        undated_since: the last read that did not find it, if it has no usable time of its own.
        size: the bytes of all its columns, before any compression.
        checksum: of its content as it was read, computed by the source.
        is_left: the row is too large to copy and stays in the outbox; its content was not read.
        was_encrypted: ``publish`` encrypted the row, and the relay has decrypted it.
    """

    event_id: UUID
    published: float
    event_type: str
    tenant: str | None = None
    content_type: str | None = None
    idempotency_key: str | None = None
    refs: str | None = field(default=None, repr=False)
    traceparent: str | None = None
    subscription: UUID | None = None
    payload: bytes | None = field(default=None, repr=False)
    binary_payload: bytes | None = field(default=None, repr=False)
    encrypted: bytes | None = field(default=None, repr=False)
    inserted: float | None = None
    undated_since: float | None = None
    id: int = 0
    stored_id: UUID | None = None
    original_id: UUID | None = None
    relayed_at: float | None = None
    size: int = 0
    checksum: int | None = None
    is_left: bool = False
    was_encrypted: bool = False

    @property
    def plaintext_payload(self) -> bytes | None:
        """The unencrypted payload, from ``payload`` or else ``binary_payload``."""
        return self.binary_payload if self.payload is None else self.payload


@dataclass(frozen=True, slots=True, kw_only=True)
class RefusedRowSummary:
    """A refused row, without its content. Its type and tenant are None unless they are valid."""

    id: UUID
    is_retrying: bool
    tenant: str | None
    event_type: str | None
    code: str
    reason: str
    published_at: datetime
    refused_at: datetime


class EventValidationRules(NamedTuple):
    """The installation's limits and requirements for events.

    ``schemas`` has the JSON Schema of each event type that enforces one. ``codec`` is the Python
    codec for the encoding of Fencepost's database.
    """

    max_payload_bytes: int
    require_sealed: bool
    schemas: Mapping[str, str]
    codec: str


class ValidatedRow(NamedTuple):
    """The validated fields of a row, with defaults filled in."""

    payload: bytes
    content_type: str
    idempotency_key: str
    refs: Mapping[str, str] | None
    trace: traces.Trace | None


def validate_row(row: Row, rules: EventValidationRules) -> ValidatedRow:
    """Validate a decrypted row as ``publish`` would, or raise RefusedError."""
    if row.is_left:
        raise RowRefusedError(
            RefusalCode.TOO_LARGE,
            f"the row has {row.size} bytes, the limit is {rules.max_payload_bytes}; it is too"
            f" large to copy, so it stays in the outbox, with the id {row.id}",
        )
    if rules.require_sealed and not row.was_encrypted:
        raise RowRefusedError(
            RefusalCode.NOT_ENCRYPTED,
            "only encrypted payloads are accepted (FENCEPOST_REQUIRE_SEALED)",
        )
    try:
        content = _validate_fields(row, rules)
    except events.PayloadTooLargeError as error:
        raise RowRefusedError(RefusalCode.TOO_LARGE, str(error)) from None
    except events.InvalidJsonError as error:
        raise RowRefusedError(RefusalCode.INVALID_JSON, str(error)) from None
    except InvalidInputError as error:
        raise RowRefusedError(RefusalCode.INVALID, str(error)) from None
    schema = rules.schemas.get(row.event_type)
    if schema:
        enforced = json_schemas.load_stored_schema(schema)
        if mismatch := json_schemas.find_schema_violation(enforced, content.payload):
            reason = f"the payload does not match the schema of {row.event_type}: {mismatch}"
            raise RowRefusedError(RefusalCode.SCHEMA_MISMATCH, reason)
    return content


@lru_cache(maxsize=1024)
def _check_names(event_type: str, tenant: str | None, content_type: str, codec: str) -> None:
    events.check_event_type(event_type)
    if tenant is not None:
        _check_storable_tenant_id(tenant, codec)
    events.check_content_type(content_type)


def _validate_fields(row: Row, rules: EventValidationRules) -> ValidatedRow:
    content_type = events.JSON_CONTENT_TYPE if row.content_type is None else row.content_type
    _check_names(row.event_type, row.tenant, content_type, rules.codec)
    # The event id is the default idempotency key.
    idempotency_key = str(row.event_id) if row.idempotency_key is None else row.idempotency_key
    events.check_idempotency_key(idempotency_key)
    has_both_payloads = row.payload is not None and row.binary_payload is not None
    if row.plaintext_payload is None or has_both_payloads:
        raise InvalidInputError("payload", "a row must have either payload or binary_payload")
    events.check_payload(row.plaintext_payload, content_type, max_bytes=rules.max_payload_bytes)
    trace = traces.from_outbox(row.traceparent)
    return ValidatedRow(
        row.plaintext_payload, content_type, idempotency_key, parse_refs(row.refs), trace
    )


def _check_storable_tenant_id(tenant: str, codec: str) -> None:
    try:
        events.check_tenant_id(tenant).encode(codec)
    except UnicodeEncodeError:
        reason = "tenant has a character that the encoding of Fencepost's database lacks"
        raise InvalidInputError("tenant", reason) from None


def parse_refs(text: str | None) -> Mapping[str, str] | None:
    """Return the references in a row's ``refs``, or raise InvalidInputError."""
    try:
        refs = None if text is None else json.loads(text)
    except ValueError, RecursionError:
        refs = text  # pass invalid JSON on as a string, which check_refs rejects
    return None if refs is None else events.check_refs(refs)


def tenant_if_valid(row: Row, codec: str) -> str | None:
    """Return a row's tenant if it is valid, and so safe to store unencrypted."""
    try:
        _check_storable_tenant_id(row.tenant or "", codec)
    except InvalidInputError:
        return None
    return row.tenant


def event_type_if_valid(row: Row) -> str | None:
    """Return a row's event type if it is valid. An invalid one may hold payload data by mistake."""
    try:
        events.check_event_type(row.event_type)
    except InvalidInputError:
        return None
    return row.event_type


# The column ``encrypted`` of a source's outbox table. Keep its format stable: rows written by any
# version must decrypt.


def encrypt_payload_and_refs(row: Row, keyring: Keyring, *, compress: bool = False) -> bytes:
    """Encrypt a row's payload and references, bound to its id, type, content type and tenant."""
    return keyring.seal_with_context(
        _pack_length_prefixed((row.refs or "").encode(), row.plaintext_payload or b""),
        context=_encryption_context(row),
        compress=compress,
    )


def decrypt_payload_and_refs(row: Row, keyring: Keyring) -> Row:
    """Return a row with its payload and references decrypted.

    Raises:
        RefusedError: the row is damaged, or its key is missing.
        KeyUnavailableError: AWS KMS is unavailable, so the row must be tried again later.
    """
    if row.encrypted is None:
        return row
    try:
        refs, body = _unpack_length_prefixed(
            keyring.unseal_with_context(row.encrypted, context=_encryption_context(row))
        )
    except UndecryptableError as error:
        raise RowRefusedError(RefusalCode.UNDECRYPTABLE, str(error)) from None
    except KeyUnavailableError as error:
        if not keyring.can_seal:
            raise
        raise RowRefusedError(RefusalCode.KEY_MISSING, str(error)) from None
    return replace(
        row,
        refs=refs.decode() or None,
        payload=None,
        binary_payload=body,
        encrypted=None,
        was_encrypted=True,
    )


def _encryption_context(row: Row) -> tuple[str, ...]:
    texts = (row.event_type, row.content_type or "", row.tenant or "")
    return "outbox", str(row.original_id or row.event_id), json.dumps(texts)


# Rows that the relay refused to turn into events. They are stored encrypted in Fencepost's
# database.


def seal_refused_row(row: Row, keyring: Keyring) -> bytes:
    """Encrypt the columns of a refused row, so that the row can be stored and retried later."""
    bodies = {name: body for name in _PAYLOAD_COLUMNS if (body := getattr(row, name)) is not None}
    head = {name: getattr(row, name) for name in _TEXT_COLUMNS} | {
        "subscription": row.subscription and str(row.subscription),
        "was_encrypted": row.was_encrypted,
        "sizes": {name: len(body) for name, body in bodies.items()},
    }
    data = _pack_length_prefixed(json.dumps(head).encode(), b"".join(bodies.values()))
    return keyring.seal_with_context(data, context=refused_row_seal_context(row.event_id))


def unseal_refused_row(
    blob: bytes, keyring: Keyring, *, event_id: UUID, published: float = 0
) -> Row:
    """Reverse ``seal_refused_row``. Raises like ``Keyring.unseal_with_context``."""
    head, rest = _unpack_length_prefixed(
        keyring.unseal_with_context(blob, context=refused_row_seal_context(event_id))
    )
    fields = json.loads(head)
    for name, size in fields.pop("sizes").items():
        fields[name] = rest[:size]
        rest = rest[size:]
    fields["subscription"] = fields["subscription"] and UUID(fields["subscription"])
    return Row(event_id=event_id, published=published, **fields)


def refused_row_seal_context(event_id: object) -> tuple[str, ...]:
    """Return the encryption context of a refused row."""
    return "refused-row", str(event_id)


def _pack_length_prefixed(head: bytes, rest: bytes) -> bytes:
    return len(head).to_bytes(_LENGTH_PREFIX_BYTES) + head + rest


def _unpack_length_prefixed(data: bytes) -> tuple[bytes, bytes]:
    end = _LENGTH_PREFIX_BYTES + int.from_bytes(data[:_LENGTH_PREFIX_BYTES])
    return data[_LENGTH_PREFIX_BYTES:end], data[end:]

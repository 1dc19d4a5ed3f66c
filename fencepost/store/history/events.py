"""Reads events with their payloads, findings and references, and erases them."""

import secrets
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Final, NamedTuple, Self
from uuid import UUID, uuid4

from psycopg import Connection, sql

from fencepost.encryption.keyring import Keyring
from fencepost.encryption.references import seal_refs, unseal_refs
from fencepost.encryption.sealing import KEY_BYTES, hmac_sha256
from fencepost.errors import (
    ConflictError,
    ForbiddenError,
    KeyUnavailableError,
    NotFoundError,
    UndecryptableError,
)
from fencepost.models import Event
from fencepost.store.history.audit import (
    require_transaction,
    validate_action_reason,
    write_audit_entry,
)
from fencepost.store.queries import (
    encode_bytea_array,
    encode_uuid_array,
    load_named_statements,
    uuid_array_from_bytes,
)
from fencepost.store.rows import as_dict, fetch_all, fetch_one, fetch_value

_SQL = load_named_statements("history/events.sql")
_WITHHELD_MESSAGE: Final = (
    "The payload is not shown, because the event is on hold, was discarded,"
    " or has not passed the sender's checks."
)
EVENT_COLUMNS_SQL: Final = sql.SQL(_SQL.event_columns)

MAX_OUTBOX_EVENTS_SEARCHED: Final = 500
"""How many of the newest events in the outbox a search decrypts, since they have no hashes yet."""

_REF_REINDEX_BATCH_SIZE: Final = 200


class PayloadWithheldError(ForbiddenError):
    """A tenant asked for a payload that a hold, a discard or a schema keeps from being sent."""


def get_event(conn: Connection[Any], event_id: UUID) -> Event:
    """Return an event without its payload, or raise NotFoundError."""
    event = fetch_one(conn, Event, _SQL.get_event, {"id": event_id})
    if event is None:
        raise NotFoundError(f"There is no event {event_id}.")
    return event


def explain_unreadable_payload(conn: Connection[Any], event_id: UUID) -> str | None:
    """Return why this connection cannot read a payload, if so. It decrypts nothing."""
    row = fetch_one(conn, as_dict, _SQL.explain_unreadable_payload, {"id": event_id})
    if row is None:
        raise NotFoundError(f"There is no event {event_id}.")
    if row["is_erased"]:
        return "The payload was erased."
    return _WITHHELD_MESSAGE if row["is_withheld"] else None


def read_decrypted_payload(conn: Connection[Any], keyring: Keyring, event_id: UUID) -> bytes:
    """Return an event's payload exactly as published. The caller logs the access.

    Raises:
        NotFoundError: the event does not exist or its payload was erased.
        PayloadWithheldError: the connection is bound to a tenant, which may not read it.
        KeyUnavailableError: its key is not in the keyring.
        UndecryptableError: the ciphertext was modified or moved.
    """
    row = fetch_one(conn, as_dict, _SQL.read_payload, {"id": event_id}, binary=True)
    if row is None:
        raise NotFoundError(f"There is no event {event_id}.")
    if row["sealed"] is not None:
        return keyring.unseal_payload(
            row["sealed"],
            event_id=event_id,
            content_type=row["content_type"],
            event_type=row["event_type"],
        )
    if row["clear"] is not None:
        return bytes(row["clear"])
    if row["may_be_withheld"]:
        raise PayloadWithheldError(_WITHHELD_MESSAGE)
    raise NotFoundError(f"The payload of event {event_id} was erased.")


def erase_event(
    conn: Connection[Any], event_id: UUID, *, actor: str, reason: str | None = None
) -> Event:
    """Delete an event's payload, references and responses. Idempotent; needs a transaction.

    The event, its deliveries and their trails remain. Pending deliveries end in the DLQ and cannot
    be replayed. The data stays in dead rows until the next vacuum, and in any backups and WAL.

    Raises:
        NotFoundError: the event does not exist.
        ConflictError: it is not fanned out yet or is being sent; try again.
    """
    require_transaction(conn)
    reason = validate_action_reason(reason)
    event = get_event(conn, event_id)
    row = fetch_one(conn, as_dict, _SQL.erase_event, {"id": event_id})
    if row is None or row["was_erased"]:
        return event
    if not row["is_erased"]:
        why = "has not been fanned out yet" if row["is_waiting"] else "is being sent"
        raise ConflictError(f"Event {event_id} {why}; nothing was erased. Try again in a moment.")
    params = {"reason": reason, "bytes": event.payload_bytes, "answers": row["answers"]}
    write_audit_entry(conn, actor=actor, action="event.erase", target=str(event_id), params=params)
    return get_event(conn, event_id)


# Payloads that failed the check against their type's schema. Requests bound to a tenant see none.


@dataclass(frozen=True, slots=True)
class PayloadCheckFailure:
    """Why an event's payload does not match its type's schema, or could not be checked."""

    event_id: UUID
    message: str
    created_at: datetime


def read_relayed_at(conn: Connection[Any], event_id: UUID) -> datetime | None:
    """Return when an event was relayed from its source. Bound requests may not call this."""
    return fetch_value(conn, _SQL.read_relayed_at, {"id": event_id})


def read_payload_check_failure(conn: Connection[Any], event_id: UUID) -> str | None:
    """Return why an event's payload failed the check against its type's schema, if it did."""
    row = conn.execute(_SQL.read_payload_check_failure, {"id": event_id}).fetchone()
    return None if row is None else str(row[0])


def list_payload_check_failures(
    conn: Connection[Any], event_type: str, *, limit: int = 10
) -> list[PayloadCheckFailure]:
    """Return the failed schema checks of an event type's payloads, newest first."""
    return fetch_all(
        conn,
        PayloadCheckFailure,
        _SQL.list_payload_check_failures,
        {"type": event_type, "limit": limit},
    )


# References


@dataclass(frozen=True, slots=True)
class StoredRefs:
    """An event's references. If published through SQL, they are in clear until the fan-out."""

    event_id: UUID
    clear: dict[str, str] | None = field(repr=False)
    sealed: bytes | None = field(repr=False)
    # True if the fan-out could not index the references, as its worker lacked their encryption key.
    was_missed: bool = False

    def decrypt(self, keyring: Keyring) -> dict[str, str]:
        """Return the decrypted references, or raise like ``Keyring.unseal_with_context``."""
        if self.sealed is None:
            return self.clear or {}
        return unseal_refs(keyring, self.event_id, self.sealed)


def read_decrypted_refs(conn: Connection[Any], keyring: Keyring, event_id: UUID) -> dict[str, str]:
    """Return an event's references, if it has any. Raises like ``Keyring.unseal_with_context``."""
    row = fetch_one(conn, StoredRefs, _SQL.read_refs, {"id": event_id})
    return {} if row is None else row.decrypt(keyring)


def read_stored_refs(conn: Connection[Any], event_ids: Collection[UUID]) -> dict[UUID, StoredRefs]:
    """Return the references, not yet decrypted, of those events that have any."""
    params = {"ids": encode_uuid_array(event_ids)}
    rows = fetch_all(conn, StoredRefs, _SQL.read_stored_refs, params) if event_ids else []
    return {row.event_id: row for row in rows}


@dataclass(frozen=True, slots=True)
class RefsAndIdempotencyKey:
    """How a producer identifies an event: by its references and its idempotency key."""

    refs: tuple[str, ...] = ()
    key: str | None = None  # the idempotency key
    names: tuple[str, ...] = ()  # the references' names, in the order of ``refs``

    @classmethod
    def from_refs_and_key(cls, refs: Mapping[str, str], key: str | None) -> RefsAndIdempotencyKey:
        """Build the identifiers from an event's references and idempotency key."""
        names = tuple(sorted(refs))
        return cls(tuple(refs[name] for name in names), key, names)

    @property
    def refs_or_key_text(self) -> str:
        """The references as searchable ``name:value`` text, or else the key, or else empty."""
        pairs = (f"{name}:{value}" for name, value in zip(self.names, self.refs, strict=True))
        return ", ".join(pairs) or self.key or ""


def read_refs_and_idempotency_keys(
    conn: Connection[Any], keyring: Keyring, event_ids: Iterable[UUID]
) -> dict[UUID, RefsAndIdempotencyKey]:
    """Return each event's references and idempotency key. Undecryptable references are left out."""
    return {
        id_: RefsAndIdempotencyKey.from_refs_and_key(refs, key)
        for id_, refs, key in _decrypt_refs_of_events(conn, keyring, event_ids)
    }


def read_refs_by_event(
    conn: Connection[Any], keyring: Keyring, event_ids: Iterable[UUID]
) -> dict[UUID, Mapping[str, str]]:
    """Return the events' references, without those that cannot be decrypted."""
    return {id_: refs for id_, refs, _ in _decrypt_refs_of_events(conn, keyring, event_ids)}


def _decrypt_refs_of_events(
    conn: Connection[Any], keyring: Keyring, event_ids: Iterable[UUID]
) -> Iterator[tuple[UUID, Mapping[str, str], str | None]]:
    for id_, clear, sealed, key in conn.execute(
        _SQL.read_refs_and_idempotency_keys, {"ids": encode_uuid_array(event_ids)}
    ):
        refs: Mapping[str, str] = {}
        with suppress(KeyUnavailableError, UndecryptableError):
            refs = StoredRefs(id_, clear, sealed).decrypt(keyring)
        yield id_, refs, key


class RefHashKey(NamedTuple):
    """A secret key with which references are hashed for searching."""

    id: UUID
    secret: bytes

    def __repr__(self) -> str:
        return f"RefHashKey({self.id})"


@dataclass(slots=True)
class RefsIndexUpdate:
    """Some events' references in the form in which they are stored: encrypted, and as hashes.

    References never hold up a delivery: damaged ones are skipped, and those whose key is missing
    are left to ``index_refs_for_search``.
    """

    key: RefHashKey | None = None
    # The webhook_references rows to update, by event id: the new ciphertext, or None if only
    # retry_at, the time of the next try at indexing them, changes.
    changed: dict[UUID, bytes | None] = field(default_factory=dict)
    missed: list[UUID] = field(default_factory=list)
    hashes: list[tuple[UUID, bytes]] = field(default_factory=list)

    @classmethod
    def from_stored_refs(
        cls, rows: Iterable[StoredRefs], keyring: Keyring, key: RefHashKey
    ) -> Self:
        """Encrypt and hash references. Nothing is written."""
        index = cls(key)
        for row in rows:
            id_ = row.event_id
            if row.clear is not None:
                index.changed[id_] = seal_refs(keyring, id_, row.clear)
            elif row.was_missed:
                index.changed[id_] = None
            try:
                index.hashes += [
                    (id_, _hash_search_term(key, term))
                    for term in _search_terms_of_refs(row.decrypt(keyring))
                ]
            except KeyUnavailableError:
                index.missed.append(id_)
                index.changed[id_] = None
            except UndecryptableError:
                continue
        return index

    def sql_params(self) -> dict[str, object]:
        """Return the arguments of ``webhook_index_references``."""
        return {
            "hash_key": self.key and self.key.id,
            "changed_refs": encode_uuid_array(self.changed),
            "sealed_refs": encode_bytea_array(self.changed.values()),
            "missed_refs": encode_uuid_array(self.missed),
            "hashed_ids": encode_uuid_array(event_id for event_id, _ in self.hashes),
            "hashes": uuid_array_from_bytes(hash_ for _, hash_ in self.hashes),
        }


def index_refs_for_search(
    conn: Connection[Any], keyring: Keyring, event_ids: Iterable[UUID] = ()
) -> bool:
    """Index these events' references, and a batch of those that the fan-out has missed.

    Return whether more may be waiting. Needs a transaction.
    """
    params = {"ids": encode_uuid_array(event_ids), "batch": _REF_REINDEX_BATCH_SIZE}
    rows = fetch_all(conn, StoredRefs, _SQL.read_refs_to_index, params)
    if rows:
        index = RefsIndexUpdate.from_stored_refs(
            rows, keyring, get_or_create_ref_hash_key(conn, keyring)
        )
        conn.execute(_SQL.index_refs_for_search, index.sql_params())
    return len(rows) >= _REF_REINDEX_BATCH_SIZE


def arrange_ref_buckets(conn: Connection[Any]) -> bool:
    """Close a full bucket of hashes, and merge a batch of old ones. Return whether to go on."""
    return bool(fetch_value(conn, _SQL.arrange_ref_buckets))


def get_or_create_ref_hash_key(conn: Connection[Any], keyring: Keyring) -> RefHashKey:
    """Return the key for new hashes. Create one if this keyring can decrypt no stored key."""
    keys = _read_ref_hash_keys(conn, keyring)
    return keys[0] if keys else _add_ref_hash_key(conn, keyring)


def hash_ref(conn: Connection[Any], keyring: Keyring, text: str) -> tuple[UUID, ...]:
    """Return the hashes that a reference, such as ``4711`` or ``order:4711``, may be stored as."""
    return tuple(
        sorted(
            UUID(bytes=_hash_search_term(key, _normalize_search_term(text)))
            for key in _read_ref_hash_keys(conn, keyring)
        )
    )


def find_in_outbox_by_ref(
    conn: Connection[Any], keyring: Keyring, text: str, tenant: str | None
) -> list[UUID]:
    """Return the events with this reference, among the newest that await fan-out."""
    event_ids = []
    params = {"maximum": MAX_OUTBOX_EVENTS_SEARCHED, "tenant": tenant}
    for row in fetch_all(conn, StoredRefs, _SQL.read_refs_in_outbox, params):
        with suppress(KeyUnavailableError, UndecryptableError):
            if _normalize_search_term(text) in _search_terms_of_refs(row.decrypt(keyring)):
                event_ids.append(row.event_id)
    return event_ids


def _search_terms_of_refs(refs: Mapping[str, str]) -> set[str]:
    return {
        _normalize_search_term(text)
        for name, value in refs.items()
        for text in (value, f"{name}:{value}")
    }


def _normalize_search_term(text: str) -> str:
    """Collapse whitespace, as list filters do with search text."""
    return " ".join(text.split())


def _hash_search_term(key: RefHashKey, term: str) -> bytes:
    return hmac_sha256(key.secret, term.encode(errors="surrogatepass"))[:16]


def _read_ref_hash_keys(conn: Connection[Any], keyring: Keyring) -> list[RefHashKey]:
    keys = []
    for id_, sealed in conn.execute(_SQL.read_ref_hash_keys):
        with suppress(KeyUnavailableError, UndecryptableError):
            keys.append(
                RefHashKey(
                    id_, keyring.unseal_with_context(sealed, context=("reference-key", str(id_)))
                )
            )
    return keys


def _add_ref_hash_key(conn: Connection[Any], keyring: Keyring) -> RefHashKey:
    key = RefHashKey(uuid4(), secrets.token_bytes(KEY_BYTES))
    sealed = keyring.seal_with_context(key.secret, context=("reference-key", str(key.id)))
    conn.execute(_SQL.add_ref_hash_key, {"id": key.id, "sealed": sealed})
    return key

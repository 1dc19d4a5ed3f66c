"""Encrypts what reaches the fan-out in clear, and hashes references for the search."""

from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any, Final, NamedTuple
from uuid import UUID

from psycopg import Connection

from fencepost.encryption import deflate
from fencepost.encryption.keyring import Keyring
from fencepost.events import idempotency_fingerprint
from fencepost.store.history.events import RefHashKey, RefsIndexUpdate, get_or_create_ref_hash_key
from fencepost.store.sending.fanout import NewlySealedPayload, OutboxRow

_BEHIND_FROM_ROWS: Final = 100
"""A smaller batch shows that the fan-out keeps up, and has time to compress thoroughly."""

_LOADED_FROM_ROWS: Final = 20
"""From here on, small payloads stay as they are: zlib costs more than encrypting them."""


class _Sealed(NamedTuple):
    payload: NewlySealedPayload | None
    refs: RefsIndexUpdate | None


def _needs_sealing(row: OutboxRow) -> bool:
    return (row.payload, row.clear_refs, row.sealed_refs) != (None, None, None)


def _has_time_for(row: OutboxRow, batch_size: int) -> bool:
    is_small = row.size < deflate.MIN_BYTES
    return batch_size < (_LOADED_FROM_ROWS if is_small else _BEHIND_FROM_ROWS)


class BatchSealer:
    """Seals batches of outbox rows. It can seal the next one while the database writes another."""

    def __init__(self, keyring: Keyring) -> None:
        self._keyring = keyring
        self._hash_key: RefHashKey | None = None
        self._ready: dict[UUID, _Sealed] = {}

    def forget(self) -> None:
        """Forget the key for hashing references, and all that was sealed ahead."""
        self._hash_key = None
        self._ready = {}

    def seal(
        self, conn: Connection[Any], rows: Sequence[OutboxRow]
    ) -> tuple[list[tuple[OutboxRow, NewlySealedPayload | None]], RefsIndexUpdate]:
        """Return the rows with their payloads, and their references, as ``fan_out`` takes them."""
        self._load_hash_key(conn, rows)
        pairs: list[tuple[OutboxRow, NewlySealedPayload | None]] = []
        index = RefsIndexUpdate()
        for row in rows:
            if not _needs_sealing(row):
                pairs.append((row, None))
                continue
            ready = self._ready.pop(row.event_id, None)
            payload, refs = ready or self._seal_row(row, thorough=_has_time_for(row, len(rows)))
            pairs.append((row, payload))
            if refs is not None:
                index.key = refs.key
                index.changed |= refs.changed
                index.missed += refs.missed
                index.hashes += refs.hashes
        return pairs, index

    @contextmanager
    def sealing_ahead(self, conn: Connection[Any], rows: Sequence[OutboxRow]) -> Iterator[None]:
        """Seal rows for the next ``seal`` while the block runs. That call repeats what fails."""
        ids = self._ready.keys() & {row.event_id for row in rows}
        self._ready = {id_: self._ready[id_] for id_ in ids}
        rows = [row for row in rows if row.event_id not in ids and _needs_sealing(row)]
        if not rows:
            yield
            return
        self._load_hash_key(conn, rows)
        with ThreadPoolExecutor(1, thread_name_prefix="fanout-seal") as pool:
            pool.submit(self._make_ready, rows)
            yield

    def _make_ready(self, rows: Sequence[OutboxRow]) -> None:
        for row in rows:
            self._ready[row.event_id] = self._seal_row(row)

    def _load_hash_key(self, conn: Connection[Any], rows: Sequence[OutboxRow]) -> None:
        if self._hash_key is None and any(row.refs for row in rows):
            self._hash_key = get_or_create_ref_hash_key(conn, self._keyring)

    def _seal_row(self, row: OutboxRow, *, thorough: bool = False) -> _Sealed:
        index = None
        if self._hash_key and (refs := row.refs):
            index = RefsIndexUpdate.from_stored_refs([refs], self._keyring, self._hash_key)
        return _Sealed(self._seal_payload(row, thorough=thorough), index)

    def _seal_payload(self, row: OutboxRow, *, thorough: bool) -> NewlySealedPayload | None:
        if row.payload is None:
            return None
        key_id, sealed = self._keyring.seal_payload(
            row.payload,
            event_id=row.event_id,
            content_type=row.content_type,
            event_type=row.event_type,
            compress=row.may_compress,
            thorough=thorough,
        )
        mac = None
        if row.is_keyed:
            mac = idempotency_fingerprint(
                self._keyring,
                event_type=row.event_type,
                content_type=row.content_type,
                payload=row.payload,
            )
        return NewlySealedPayload(key_id, sealed, mac)

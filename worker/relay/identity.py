"""Finds out which rows of a batch are stored already, and gives each of the others a free id."""

import math
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import NamedTuple
from uuid import UUID

from fencepost.encryption.keyring import Keyring
from fencepost.relay.identity import Match, StoredEvent, StoredRefusal, derive_id, digest
from fencepost.relay.rows import Row, RowRefusedError, decrypt_payload_and_refs
from fencepost.store.relay import intake
from fencepost.worker.loop import ReconnectingDbConnection


class Identity(NamedTuple):
    """The id under which a row is stored, or is to be.

    Attributes:
        is_left: only its refusal is stored, so the row must stay in its source.
        is_doubtful: it may repeat what has its original id, which cannot be compared with it.
    """

    id: UUID
    is_stored: bool = False
    is_left: bool = False
    is_doubtful: bool = False


class BatchIdentifier:
    """Identifies the rows of one batch. Content is compared only where an id is in use."""

    def __init__(
        self,
        source_id: UUID,
        db: ReconnectingDbConnection,
        *,
        keyring: Keyring,
        clock: Callable[[], float],
    ) -> None:
        self._source_id = source_id
        self._db = db
        self._keyring = keyring
        self._clock = clock
        # By each id that was looked up: what has it.
        self._stored: dict[UUID, list[StoredEvent | StoredRefusal]] = {}
        # The digests of the batch's earlier rows, by the ids that they were given.
        self._given: dict[UUID, bytes] = {}

    def identify(self, rows: Sequence[Row], stored_ids: Collection[UUID]) -> list[Identity]:
        """Return each row's identity. Rows that repeat each other get the same id."""
        uses = Counter(row.event_id for row in rows)
        taken = {*stored_ids, *(id_ for id_, count in uses.items() if count > 1)}
        identities = [Identity(row.event_id) for row in rows]
        if not taken:
            return identities
        suspects = {n: self._forms(row) for n, row in enumerate(rows) if row.event_id in taken}
        self._look_up({rows[n].original_id or rows[n].event_id for n in suspects} | taken)
        others = {}
        for n, forms in suspects.items():
            found = self._find(rows[n].original_id or rows[n].event_id, forms)
            if found and not found.is_doubtful:
                identities[n] = found
            else:
                others[n] = found is not None
        self._look_up({derive_id(row.event_id, row) for n in others for row in suspects[n]})
        self._given = {id_: b"" for id_ in uses if id_ not in taken}
        for n, is_doubtful in others.items():
            identities[n] = self._choose_id(suspects[n], is_doubtful=is_doubtful)
        return identities

    def _forms(self, row: Row) -> Sequence[Row]:
        """Return a row decrypted, and as it was stored if its key was missing at the time."""
        if row.encrypted is not None:
            with suppress(RowRefusedError):
                as_written = replace(row, inserted=math.inf)  # so that only its content can match
                return decrypt_payload_and_refs(row, self._keyring), as_written
        return (row,)

    def _choose_id(self, forms: Sequence[Row], *, is_doubtful: bool) -> Identity:
        """Identify a row that is not stored under its original id."""
        row = forms[0]
        # The original id may be free again, as after retention, so derived ids come first.
        for form in forms:
            if found := self._find(derive_id(row.event_id, form), forms):
                return found._replace(is_doubtful=False)
        id_ = row.event_id
        content = digest(row)
        while self._stored[id_] or self._given.setdefault(id_, content) != content:
            found = self._find(id_, forms)
            if found and not found.is_doubtful:
                return found
            id_ = derive_id(id_, row)
            self._look_up({id_})
        return Identity(id_, is_doubtful=is_doubtful)

    def _find(self, id_: UUID, forms: Sequence[Row]) -> Identity | None:
        """Return a row's identity if it is, or may be, what is stored under an id."""
        doubtful = retried = None
        has_event = False
        for stored in self._stored[id_]:
            has_event |= isinstance(stored, StoredEvent)
            match = self._compare(stored, forms)
            if match is Match.OTHER:
                continue
            if match is Match.UNKNOWN and forms[0].relayed_at is None:
                doubtful = Identity(id_, is_stored=True, is_doubtful=True)
            elif isinstance(stored, StoredEvent):
                return Identity(id_, is_stored=True)
            elif stored.state == "retrying" and stored.is_ours:
                retried = Identity(id_)
            else:
                return Identity(id_, is_stored=True, is_left=stored.left_row_id is not None)
        return retried if retried and not has_event else doubtful

    def _compare(self, stored: StoredEvent | StoredRefusal, forms: Sequence[Row]) -> Match:
        read = partial(self._read_sealed, stored)
        match = stored.compare(forms[0], self._keyring, read)
        if match is not Match.SAME and forms[1:]:
            is_same = stored.compare(forms[1], self._keyring, read) is Match.SAME
            return Match.SAME if is_same else match
        return match

    def _read_sealed(self, stored: StoredEvent | StoredRefusal) -> bytes | None:
        with self._db.borrow() as conn:
            return intake.read_sealed(conn, stored)

    def _look_up(self, ids: set[UUID]) -> None:
        ids = ids - self._stored.keys()
        if not ids:
            return
        self._stored |= {id_: [] for id_ in ids}
        with self._db.borrow() as conn:
            for stored in intake.list_stored(conn, self._source_id, ids, self._clock()):
                self._stored[stored.id].append(stored)

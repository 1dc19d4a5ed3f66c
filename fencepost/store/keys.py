"""The table of the keys that AWS KMS wraps."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import asdict, dataclass, field
from functools import partial
from typing import Any, Final, LiteralString
from uuid import UUID

import psycopg
from psycopg import Connection
from psycopg.rows import class_row

from fencepost.encryption import sealing
from fencepost.encryption.keyring import Keyring, mac_key_id
from fencepost.encryption.kms import Purpose, WrappedKey
from fencepost.errors import DatabaseUnavailableError, KeyUnavailableError, UndecryptableError
from fencepost.settings import Settings
from fencepost.store.connections import Role, connect, errors_as_ours
from fencepost.store.queries import load
from fencepost.store.refused import reason_of, write_batch

_SQL = load("keys.sql")


def is_rotated(conn: Connection[Any], key_id: str) -> bool:
    """Tell whether all that was stored before a key has been put under it."""
    row = conn.execute(_SQL.is_rotated, {"id": key_id}).fetchone()
    return row is not None and bool(row[0])


def note_rotated(conn: Connection[Any], key_ids: Sequence[str]) -> None:
    """Note that all that was stored before these has been put under them."""
    conn.execute(_SQL.note_rotated, {"ids": list(key_ids)})


class KeyShelf:
    """Reads and adds keys on connections of its own, which last as long as that takes.

    It is used a few times in the life of a program, in the middle of whatever it does: what it
    adds must be there whether that is rolled back or not.

    Args:
        settings: with a database URL.
        role: whose rights it takes; a producer has none to it.
        is_for_looking: nothing is added.
    """

    def __init__(self, settings: Settings, role: Role, *, is_for_looking: bool = False) -> None:
        self._settings = settings
        self._role: Role = role
        self._is_for_looking = is_for_looking

    def read(self, purpose: Purpose) -> Sequence[WrappedKey]:
        """Give all of a purpose, the newest first.

        Raises:
            DatabaseUnavailableError: the database does not answer.
        """
        with self._connected() as conn, conn.cursor(row_factory=class_row(WrappedKey)) as cur:
            return cur.execute(_SQL.read_wrapped_keys, {"purpose": purpose}).fetchall()

    def add(self, purpose: Purpose, key: WrappedKey) -> bool:
        """Add one; False: another was faster and has its number.

        Raises:
            DatabaseUnavailableError: the database does not answer, or takes no changes.
            KeyUnavailableError: this one is for looking.
        """
        if self._is_for_looking:
            raise KeyUnavailableError("no key was made yet: start a worker, which makes one")
        with self._connected() as conn, conn.transaction():
            # From now on it seals what others commit: a crash of the server must not take it back.
            conn.execute("SET LOCAL synchronous_commit = on")
            added = conn.execute(_SQL.add_wrapped_key, {"purpose": purpose, **asdict(key)})
            return added.rowcount == 1

    @contextmanager
    def _connected(self) -> Iterator[Connection[Any]]:
        if self._settings.database_url is None:
            raise DatabaseUnavailableError("there is no database yet")
        opened = connect(
            self._settings.database_url,
            role=self._role,
            schema=self._settings.schema,
            name="fencepost keys",
        )
        with closing(opened) as conn, errors_as_ours():
            try:
                yield conn
            except psycopg.errors.ReadOnlySqlTransaction as error:
                raise DatabaseUnavailableError("the database takes no changes now") from error


# Which key wraps what is sealed, and wrapping it under another while everything runs.

_KEYS: Final = "FENCEPOST_KEYS"
_ENDPOINT_KEYS: Final = "FENCEPOST_ENDPOINT_KEYS"
_LOWEST: Final = UUID(int=0)
_BATCH: Final = 200
_BATCH_OF_COUNTING: Final = 5_000


@dataclass(frozen=True, slots=True)
class Sealed:
    """The head of something sealed.

    Attributes:
        id: of its row; of a fingerprint the idempotency key.
        part: what else belongs to its place: a secret's subscription, a response's attempt.
        head: its first bytes.
    """

    id: UUID | str
    part: UUID | int | None
    head: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class Kind:
    """One kind of what is sealed.

    Attributes:
        name: as people read it.
        setting: where its keys are set.
        read: statement that reads a batch.
        write: statement that replaces the heads of a batch; None: it cannot be wrapped anew.
        context: what it is and whose, as it was sealed; None for payloads.
        key_id_of: reads its key from its head; None: the keyring does.
        first: below every id.
    """

    name: str
    setting: str
    read: LiteralString
    write: LiteralString | None = None
    context: Callable[[Sealed], tuple[str, ...]] | None = None
    key_id_of: Callable[[bytes], str] | None = None
    first: UUID | str = _LOWEST


FINGERPRINTS: Final = Kind(
    "idempotency keys", _KEYS, _SQL.read_fingerprints, key_id_of=mac_key_id, first=""
)

KINDS: Final = (
    Kind("payloads", _KEYS, _SQL.read_payloads, _SQL.rewrap_payloads),
    Kind(
        "endpoint URLs",
        _ENDPOINT_KEYS,
        _SQL.read_endpoints,
        _SQL.rewrap_endpoints,
        lambda row: ("endpoint", str(row.id)),
    ),
    Kind(
        "headers",
        _ENDPOINT_KEYS,
        _SQL.read_headers,
        _SQL.rewrap_headers,
        lambda row: ("headers", str(row.id)),
    ),
    Kind(
        "signing secrets",
        _ENDPOINT_KEYS,
        _SQL.read_secrets,
        _SQL.rewrap_secrets,
        lambda row: ("signing-secret", str(row.part), str(row.id)),
    ),
    Kind(
        "responses",
        _ENDPOINT_KEYS,
        _SQL.read_responses,
        _SQL.rewrap_responses,
        lambda row: ("response", str(row.id), str(row.part)),
    ),
)
"""All that can be wrapped anew."""


@dataclass(frozen=True, slots=True)
class Batch:
    """What became of a batch.

    Attributes:
        done: how many were wrapped anew.
        failures: why others could not be, and how many.
    """

    done: int
    failures: Counter[str]


def count_by_key(conn: Connection[Any], kind: Kind, ring: Keyring) -> Counter[str | None]:
    """Count what each key wraps; None stands for what is damaged or of a newer form.

    It reads every row, some thousands at a time.
    """
    counts: Counter[str | None] = Counter()
    for rows in _batches(conn, kind, _BATCH_OF_COUNTING):
        counts.update(_key_id(kind, ring, row.head) for row in rows)
    return counts


def rewrap(
    conn: Connection[Any], ring: Keyring, kind: Kind, *, batch: int = _BATCH
) -> Iterator[Batch]:
    """Wrap everything of a kind under the ring's first key, and tell of each batch.

    A batch is one statement, which replaces only what is still as it was read: programs go
    on beside it, and one that is killed is run again. Locked and refused rows count as failures.

    Args:
        conn: in autocommit, with the owner's rights.
        ring: opens what is wrapped, and wraps it anew.
        kind: one of ``KINDS``.
        batch: how many at a time.
    """
    if kind.write is None:
        raise ValueError(f"{kind.name} cannot be wrapped anew")
    seals = ring.sealing_id
    write = partial(_write_heads, conn, kind.write)
    for rows in _batches(conn, kind, batch):
        failures: Counter[str] = Counter()
        anew: list[tuple[Sealed, bytes]] = []
        for row in rows:
            if _key_id(kind, ring, row.head) == seals:
                continue
            try:
                anew.append((row, _wrap(ring, kind, row)))
            except (KeyUnavailableError, UndecryptableError) as error:
                failures[str(error)] += 1
        done, refused = write_batch(conn, anew, write) if anew else ([], [])
        failures.update(reason_of(error) for _, error in refused)
        yield Batch(sum(done), failures)


def _write_heads(
    conn: Connection[Any], statement: LiteralString, rows: Sequence[tuple[Sealed, bytes]]
) -> list[int]:
    params = {
        "key_ids": [sealing.key_id_of(head) for _, head in rows],
        "ids": [row.id for row, _ in rows],
        "parts": [row.part for row, _ in rows],
        "was": [row.head for row, _ in rows],
        "heads": [head for _, head in rows],
    }
    return [conn.execute(statement, params).rowcount]


def _batches(conn: Connection[Any], kind: Kind, most: int) -> Iterator[list[Sealed]]:
    after: dict[str, object] = {"id": kind.first, "part": 0}
    while True:
        with conn.cursor(row_factory=class_row(Sealed), binary=True) as cur:
            rows = cur.execute(kind.read, {**after, "most": most}).fetchall()
        if not rows:
            return
        yield rows
        after = {"id": rows[-1].id, "part": rows[-1].part}


def _wrap(ring: Keyring, kind: Kind, row: Sealed) -> bytes:
    if kind.context is not None:
        return ring.rewrap(row.head, context=kind.context(row))
    return ring.rewrap_payload(row.head, event_id=UUID(str(row.id)))[1]


def _key_id(kind: Kind, ring: Keyring, head: bytes) -> str | None:
    try:
        return (kind.key_id_of or ring.key_id_of)(head)
    except (KeyUnavailableError, UndecryptableError):
        return None

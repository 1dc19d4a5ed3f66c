"""Counts sealed data by key, and rewraps it during an online key rotation."""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, LiteralString
from uuid import UUID

from psycopg import Connection

from fencepost.encryption import sealing
from fencepost.encryption.keyring import Keyring, key_id_of_mac
from fencepost.errors import KeyUnavailableError, UndecryptableError
from fencepost.relay.rows import refused_row_seal_context
from fencepost.store.queries import load_named_statements
from fencepost.store.relay.sources import url_encryption_context
from fencepost.store.rows import fetch_all
from fencepost.store.sending.refused_rows import first_line_of_error, write_batch_bisecting

_SQL = load_named_statements("configuration/rewrapping.sql")

_PAYLOAD_KEYS_ENV_VAR: Final = "FENCEPOST_KEYS"
_ENDPOINT_KEYS_ENV_VAR: Final = "FENCEPOST_ENDPOINT_KEYS"
_LOWEST_UUID: Final = UUID(int=0)
_REWRAP_BATCH_SIZE: Final = 200
_KEY_USAGE_SCAN_BATCH_SIZE: Final = 5_000


@dataclass(frozen=True, slots=True)
class SealedHeaderWithRowId:
    """The first bytes of a sealed value, and the primary key of its row.

    ``part`` is the row's second identifier, if any: a signing secret's subscription, a response's
    attempt, an idempotency key's tenant, or the key hash of a stored API response.
    """

    id: UUID | str
    part: UUID | int | str | None
    head: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class SealedDataKind:
    """A kind of sealed data, such as payloads, and how key rotation reads and rewrites it.

    Attributes:
        setting: the setting that holds its keys.
        read: the statement that reads a batch.
        write: the statement that replaces a batch of headers, if they can be rewrapped.
        context: returns a row's encryption context. None for payloads.
        key_id_of: overrides ``Keyring.key_id_of_blob``.
        first: a value that sorts before every id, where reading in batches starts.
        is_optional: reports omit this kind if it has no rows.
        first_part: a value that sorts before every part.
    """

    name: str
    setting: str
    read: LiteralString
    write: LiteralString | None = None
    context: Callable[[SealedHeaderWithRowId], tuple[str, ...]] | None = None
    key_id_of: Callable[[bytes], str] | None = None
    first: UUID | str = _LOWEST_UUID
    is_optional: bool = False
    first_part: int | str = 0


def _read_and_rewrap_sql(
    table: LiteralString,
    column: LiteralString,
    *,
    id_: LiteralString = "id",
    part: LiteralString = "NULL",
) -> tuple[LiteralString, LiteralString]:
    """Return the statements that read and write a sealed column of a table with a UUID key."""
    names = {"table": table, "column": column, "id": id_, "part": part}
    return _SQL.read_column_headers.format(**names), _SQL.rewrap_column.format(**names)


IDEMPOTENCY_MAC_DATA_KIND: Final = SealedDataKind(
    "idempotency keys",
    _PAYLOAD_KEYS_ENV_VAR,
    _SQL.read_idempotency_macs,
    key_id_of=key_id_of_mac,
    first="",
)

REWRAPPABLE_DATA_KINDS: Final = (
    SealedDataKind(
        "payloads", _PAYLOAD_KEYS_ENV_VAR, _SQL.read_payload_headers, _SQL.rewrap_payloads
    ),
    SealedDataKind(
        "references",
        _PAYLOAD_KEYS_ENV_VAR,
        *_read_and_rewrap_sql("webhook_references", "sealed", id_="event_id"),
        lambda row: ("references", str(row.id)),
        is_optional=True,
    ),
    SealedDataKind(
        "reference hash keys",
        _PAYLOAD_KEYS_ENV_VAR,
        *_read_and_rewrap_sql("webhook_reference_keys", "sealed"),
        lambda row: ("reference-key", str(row.id)),
        is_optional=True,
    ),
    SealedDataKind(
        "transformed bodies",
        _PAYLOAD_KEYS_ENV_VAR,
        *_read_and_rewrap_sql("webhook_bodies", "sealed", id_="delivery_id"),
        lambda row: ("body", str(row.id)),
        is_optional=True,
    ),
    SealedDataKind(
        "refused rows",
        _PAYLOAD_KEYS_ENV_VAR,
        *_read_and_rewrap_sql("webhook_source_refusals", "sealed"),
        lambda row: refused_row_seal_context(row.id),
        is_optional=True,
    ),
    SealedDataKind(
        "endpoint URLs",
        _ENDPOINT_KEYS_ENV_VAR,
        *_read_and_rewrap_sql("webhook_subscriptions", "endpoint_sealed"),
        lambda row: ("endpoint", str(row.id)),
    ),
    SealedDataKind(
        "headers",
        _ENDPOINT_KEYS_ENV_VAR,
        *_read_and_rewrap_sql("webhook_subscriptions", "headers_sealed"),
        lambda row: ("headers", str(row.id)),
    ),
    SealedDataKind(
        "OAuth2 clients",
        _ENDPOINT_KEYS_ENV_VAR,
        *_read_and_rewrap_sql("webhook_subscriptions", "oauth2_sealed"),
        lambda row: ("oauth2", str(row.id)),
        is_optional=True,
    ),
    SealedDataKind(
        "client certificates",
        _ENDPOINT_KEYS_ENV_VAR,
        *_read_and_rewrap_sql("webhook_subscriptions", "certificate_sealed"),
        lambda row: ("certificate", str(row.id)),
        is_optional=True,
    ),
    SealedDataKind(
        "signing secrets",
        _ENDPOINT_KEYS_ENV_VAR,
        *_read_and_rewrap_sql("webhook_signing_secrets", "sealed", part="subscription_id"),
        lambda row: ("signing-secret", str(row.part), str(row.id)),
    ),
    SealedDataKind(
        "source URLs",
        _ENDPOINT_KEYS_ENV_VAR,
        *_read_and_rewrap_sql("webhook_sources", "url_sealed"),
        lambda row: url_encryption_context(row.id),
        is_optional=True,
    ),
    SealedDataKind(
        "responses",
        _ENDPOINT_KEYS_ENV_VAR,
        _SQL.read_sealed_response_headers,
        _SQL.rewrap_responses,
        lambda row: ("response", str(row.id), str(row.part)),
    ),
    SealedDataKind(
        "answers to API calls",
        _ENDPOINT_KEYS_ENV_VAR,
        _SQL.read_sealed_api_response_headers,
        _SQL.rewrap_api_responses,
        lambda row: ("answer", str(row.id), str(row.part)),
        first="",
        first_part="",
        is_optional=True,
    ),
)
"""The kinds of sealed data that can be rewrapped."""


@dataclass(frozen=True, slots=True)
class RewrapBatchResult:
    """The number of rows rewrapped in a batch, and its failures by reason."""

    done: int
    failures: Counter[str]


def count_rows_by_key(
    conn: Connection[Any], kind: SealedDataKind, ring: Keyring
) -> Counter[str | None]:
    """Count all rows by key id. Damaged rows and unknown formats count under None."""
    counts: Counter[str | None] = Counter()
    for rows in _read_sealed_batches(conn, kind, _KEY_USAGE_SCAN_BATCH_SIZE):
        counts.update(_key_id_of_row(kind, ring, row) for row in rows)
    return counts


def count_newest_payloads_by_key(
    conn: Connection[Any], ring: Keyring, maximum: int
) -> Counter[str | None]:
    """Like ``count_rows_by_key``, for the newest payloads only."""
    rows = fetch_all(
        conn,
        SealedHeaderWithRowId,
        _SQL.read_newest_payload_headers,
        {"maximum": maximum},
        binary=True,
    )
    return Counter(_key_id_of_row(REWRAPPABLE_DATA_KINDS[0], ring, row) for row in rows)


def rewrap_in_batches(
    conn: Connection[Any], ring: Keyring, kind: SealedDataKind, *, batch: int = _REWRAP_BATCH_SIZE
) -> Iterator[RewrapBatchResult]:
    """Rewrap all data of a kind with the ring's first key, yielding each batch's result.

    ``conn`` must be in autocommit, as the owner. A batch only replaces values that are unchanged
    since it read them, so this is safe on a live system and can be rerun after an interruption.
    Rows that are locked, or whose update the database refuses, count as failures.
    """
    if kind.write is None:
        raise ValueError(f"{kind.name} cannot be rewrapped")
    current_id = ring.sealing_key_id
    write = partial(_write_rewrapped_blob_headers, conn, kind.write)
    for rows in _read_sealed_batches(conn, kind, batch):
        failures: Counter[str] = Counter()
        rewrapped: list[tuple[SealedHeaderWithRowId, bytes]] = []
        for row in rows:
            if _key_id_of_row(kind, ring, row) == current_id:
                continue
            try:
                rewrapped.append((row, _rewrap_row(ring, kind, row)))
            except (KeyUnavailableError, UndecryptableError) as error:
                failures[str(error)] += 1
        row_counts, refused = (
            write_batch_bisecting(conn, rewrapped, write) if rewrapped else ([], [])
        )
        failures.update(first_line_of_error(error) for _, error in refused)
        yield RewrapBatchResult(sum(row_counts), failures)


def _write_rewrapped_blob_headers(
    conn: Connection[Any],
    statement: LiteralString,
    rows: Sequence[tuple[SealedHeaderWithRowId, bytes]],
) -> list[int]:
    params = {
        "key_ids": [sealing.key_id_of_blob(head) for _, head in rows],
        "ids": [row.id for row, _ in rows],
        "parts": [row.part for row, _ in rows],
        "was": [row.head for row, _ in rows],
        "heads": [head for _, head in rows],
    }
    return [conn.execute(statement, params).rowcount]


def _read_sealed_batches(
    conn: Connection[Any], kind: SealedDataKind, batch_size: int
) -> Iterator[list[SealedHeaderWithRowId]]:
    after: dict[str, object] = {"id": kind.first, "part": kind.first_part}
    while True:
        rows = fetch_all(
            conn, SealedHeaderWithRowId, kind.read, {**after, "maximum": batch_size}, binary=True
        )
        if not rows:
            return
        yield rows
        after = {"id": rows[-1].id, "part": rows[-1].part}


def _rewrap_row(ring: Keyring, kind: SealedDataKind, row: SealedHeaderWithRowId) -> bytes:
    if kind.context is not None:
        return ring.rewrap_with_context(row.head, context=kind.context(row))
    return ring.rewrap_payload(row.head, event_id=UUID(str(row.id)))[1]


def _key_id_of_row(kind: SealedDataKind, ring: Keyring, row: SealedHeaderWithRowId) -> str | None:
    try:
        if kind.key_id_of:
            return kind.key_id_of(row.head)
        if ring.may_have_wrong_key_for_blob(row.head) and ring.can_seal:
            _rewrap_row(ring, kind, row)
        return ring.key_id_of_blob(row.head)
    except sealing.WrongKeyError:
        return f"{sealing.key_id_of_blob(row.head)} (not this one)"
    except KeyUnavailableError, UndecryptableError:
        return None

"""Counts the rows that still need the key with which ``publish`` encrypted them."""

from collections import Counter
from contextlib import suppress
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from fencepost.encryption import sealing
from fencepost.encryption.keyring import Keyring
from fencepost.errors import KeyUnavailableError, UndecryptableError
from fencepost.relay.cursor import ID_BELOW_ALL_ROWS
from fencepost.relay.rows import unseal_refused_row
from fencepost.store.queries import load_named_statements
from fencepost.store.relay.outbox import SourceOutboxTable

_SQL: Final = load_named_statements("relay/keys.sql")


def count_keyless_refusals(conn: Connection[Any], ring: Keyring) -> Counter[str | None]:
    """Count the rows that were refused for want of a key, by that key."""
    counts: Counter[str | None] = Counter()
    after = UUID(int=0)
    while rows := conn.execute(
        _SQL.read_rows_refused_for_missing_key, {"after": after}, binary=True
    ).fetchall():
        for id_, sealed in rows:
            # A row is counted under the key of its copy anyway.
            with suppress(KeyUnavailableError, UndecryptableError):
                inner = unseal_refused_row(sealed, ring, event_id=id_).encrypted
                if inner and (key := _key_of(inner, ring)) != _key_of(sealed, ring):
                    counts[key] += 1
        after = rows[-1][0]
    return counts


def count_source_rows(outbox: SourceOutboxTable, ring: Keyring) -> Counter[str | None]:
    """Count a source's encrypted rows by key, waiting or kept."""
    outbox.check_usable()
    counts: Counter[str | None] = Counter()
    after: int | None = ID_BELOW_ALL_ROWS
    while after is not None:
        ((after, heads),) = outbox.run_statement(
            _SQL.read_encryption_headers, after=after, bytes=sealing.MAX_BLOB_HEADER_BYTES
        )
        counts.update(_key_of(head, ring) for head in heads or ())
    return counts


def _key_of(blob: bytes, ring: Keyring) -> str | None:
    try:
        if ring.may_have_wrong_key_for_blob(blob):
            return f"{sealing.key_id_of_blob(blob)} (not this one)"
        return ring.key_id_of_blob(blob)
    except KeyUnavailableError, UndecryptableError:
        return None

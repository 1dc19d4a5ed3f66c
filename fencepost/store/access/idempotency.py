"""Stores the responses to API requests with an idempotency key, encrypted, for a day."""

import hashlib
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Final

from psycopg import Connection

from fencepost.encryption.keyring import Keyring
from fencepost.store.history.audit import require_transaction
from fencepost.store.pruning import delete_batch
from fencepost.store.queries import load_named_statements

KEY_LIFETIME: Final = timedelta(hours=24)

_SQL: Final = load_named_statements("access/idempotency.sql")


@dataclass(frozen=True, slots=True)
class Key:
    """An idempotency key. Keys are scoped by tenant; unbound credentials share one scope."""

    tenant: str | None
    text: str

    @property
    def key_hash(self) -> bytes:
        """The hash under which the key is stored."""
        return hashlib.sha256(self.text.encode()).digest()

    @property
    def sql_params(self) -> dict[str, object]:
        """The query parameters that identify the key's row."""
        return {"tenant": self.tenant or "", "key_hash": self.key_hash, "life": KEY_LIFETIME}

    @property
    def encryption_context(self) -> tuple[str, ...]:
        """The encryption context of the response. Key rotation rebuilds it from the row."""
        return "answer", self.tenant or "", self.key_hash.hex()


def claim_key(conn: Connection[Any], key: Key) -> bool:
    """Claim a key for this transaction. Return False if another request has already used it."""
    require_transaction(conn)
    return conn.execute(_SQL.claim_key, key.sql_params).rowcount == 1


def save_response(conn: Connection[Any], keyring: Keyring, key: Key, response: bytes) -> None:
    """Store the response to the request that claimed a key."""
    conn.execute(
        _SQL.save_response,
        key.sql_params
        | {"answer": keyring.seal_with_context(response, context=key.encryption_context)},
    )


def read_saved_response(
    conn: Connection[Any], keyring: Keyring, key: Key
) -> tuple[bytes | None, timedelta]:
    """Return a key's stored response (None if there is none yet), and the time since its first use.

    Raises KeyUnavailableError or UndecryptableError if the response cannot be decrypted.
    """
    sealed, age = conn.execute(_SQL.read_saved_response, key.sql_params).fetchone() or (
        None,
        timedelta(0),
    )
    response = sealed and keyring.unseal_with_context(sealed, context=key.encryption_context)
    return response, age


def delete_expired_keys(conn: Connection[Any]) -> bool:
    """Delete a batch of expired keys and their responses."""
    return delete_batch(conn, _SQL.delete_expired_keys, life=KEY_LIFETIME)

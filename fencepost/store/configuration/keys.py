"""Stores KMS-wrapped keys, and whether the rotation to each is complete."""

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import asdict
from typing import Any

import psycopg
from psycopg import Connection
from psycopg.rows import class_row

from fencepost.encryption.kms import KeyPurpose, StoredWrappedKey
from fencepost.errors import DatabaseUnavailableError, KeyUnavailableError
from fencepost.settings import Settings
from fencepost.store.connections import DatabaseRole, connect, translate_database_errors
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_value

_SQL = load_named_statements("configuration/keys.sql")


def is_rotation_complete(conn: Connection[Any], key_id: str) -> bool:
    """Return whether all data under older keys has been rewrapped with this key."""
    return bool(fetch_value(conn, _SQL.is_rotation_complete, {"id": key_id}))


def record_rotation_complete(conn: Connection[Any], key_ids: Sequence[str]) -> None:
    """Record that all data under older keys has been rewrapped with these keys."""
    conn.execute(_SQL.record_rotation_complete, {"ids": list(key_ids)})


class DatabaseKeyStore:
    """Reads and adds KMS-wrapped keys in the database. An instance can be made read-only.

    Each call opens its own connection: calls are rare, and a new key must survive a rollback of the
    caller's transaction. The producer role has no access.
    """

    def __init__(
        self, settings: Settings, role: DatabaseRole, *, is_read_only: bool = False
    ) -> None:
        self._settings = settings
        self._role: DatabaseRole = role
        self._is_read_only = is_read_only

    def read(self, purpose: KeyPurpose) -> Sequence[StoredWrappedKey]:
        """Return the keys for a purpose, newest first, or raise DatabaseUnavailableError."""
        with (
            self._open_connection() as conn,
            conn.cursor(row_factory=class_row(StoredWrappedKey)) as cur,
        ):
            return cur.execute(_SQL.read_wrapped_keys, {"purpose": purpose}).fetchall()

    def add(self, purpose: KeyPurpose, key: StoredWrappedKey) -> bool:
        """Add a key. Return False if another process has added a key with the same number.

        Raises:
            DatabaseUnavailableError: the database is unreachable or read-only.
            KeyUnavailableError: this instance is read-only.
        """
        if self._is_read_only:
            raise KeyUnavailableError("no key was made yet: start a worker, which makes one")
        with self._open_connection() as conn, conn.transaction():
            # Other transactions will commit data sealed with this key, so it must survive a crash.
            conn.execute("SET LOCAL synchronous_commit = on")
            params = {"purpose": purpose, **asdict(key)}
            return conn.execute(_SQL.add_wrapped_key, params).rowcount == 1

    @contextmanager
    def _open_connection(self) -> Iterator[Connection[Any]]:
        url = self._settings.database_url
        if url is None:
            raise DatabaseUnavailableError("there is no database yet")
        connection = connect(
            url, role=self._role, schema=self._settings.schema, name="fencepost keys"
        )
        with closing(connection) as conn, translate_database_errors():
            try:
                yield conn
            except psycopg.errors.ReadOnlySqlTransaction as error:
                raise DatabaseUnavailableError("the database is read-only right now") from error

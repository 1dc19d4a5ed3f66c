"""A command's settings and connection: the ``OperationContext`` that it passes to operations."""

import getpass
import os
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import cached_property
from typing import Any

from psycopg import Connection, errors

from fencepost.encryption.keyring import Keyring
from fencepost.errors import NotFoundError
from fencepost.local.postgres import ensure_database_running
from fencepost.operations.connections import open_cli_connection
from fencepost.operations.context import Caller, OperationContext
from fencepost.producer import Producer
from fencepost.settings import Settings
from fencepost.settings.secrets import has_embedded_database, wrong_home_folder_advice
from fencepost.store.configuration.keys import DatabaseKeyStore
from fencepost.store.connections import DatabaseRole, translate_database_errors
from fencepost.store.installation.choices import read_choices


class Session(OperationContext):
    """A command's database connection, which is in autocommit mode and uses ``role``."""

    def __init__(self, conn: Connection[Any], settings: Settings, role: DatabaseRole) -> None:
        self.role = role
        self._settings = settings
        self._conn = conn

    @property
    def caller(self) -> Caller:
        return Caller(audit_actor_name())

    @property
    def settings(self) -> Settings:
        return self._settings

    @cached_property
    def keyring(self) -> Keyring:
        return self.settings.keyring(DatabaseKeyStore(self.settings, self.role, is_read_only=True))

    @cached_property
    def endpoint_keyring(self) -> Keyring:
        return self.settings.endpoint_keyring(DatabaseKeyStore(self.settings, self.role))

    def producer(self) -> Producer:
        # FENCEPOST_OUTBOX is for applications; commands always publish directly.
        return replace(Producer.of(self.settings), to_outbox=False)

    @property
    def conn(self) -> Connection[Any]:
        return self._conn

    @contextmanager
    def transaction(self, *, timeout: str | None = None) -> Iterator[Connection[Any]]:
        del timeout
        with self._conn.transaction():
            yield self._conn

    @contextmanager
    def snapshot_transaction(self) -> Iterator[None]:
        """Make all reads consistent with each other."""
        with self.transaction() as conn:
            conn.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
            yield


@contextmanager
def open_session(
    *, require: Collection[str] = (), role: DatabaseRole = "dashboard"
) -> Iterator[Session]:
    """Load the settings, including those in ``require``, and connect.

    An embedded database that is not running is started for the duration of the block.
    """
    settings = Settings.load(require=require, program="command")
    require_embedded_db_exists(settings)
    with (
        ensure_database_running(settings) as resolved,
        translate_database_errors(),
        open_cli_connection(resolved, role) as conn,
    ):
        yield Session(conn, _follow_installation(conn, resolved, role), role)


def load_settings_in_force() -> Settings:
    """Return the settings of a command that also works where there is no installation."""
    settings = Settings.load(program="command")
    if settings.is_embedded and not has_embedded_database(settings.home):
        return settings
    with open_session() as db:
        return db.settings


def _follow_installation(conn: Connection[Any], settings: Settings, role: DatabaseRole) -> Settings:
    if role == "producer":  # it may read no table, and the publishing functions enforce the limits
        return settings
    try:
        return settings.following(read_choices(conn))
    except errors.UndefinedTable:  # the command itself says what is missing
        return settings


def require_embedded_db_exists(settings: Settings) -> None:
    """Raise if the embedded database does not exist, rather than create one in a wrong folder."""
    if settings.is_embedded and not has_embedded_database(settings.home):
        raise NotFoundError(
            f"there is no database in {settings.home} yet;"
            f" {wrong_home_folder_advice(settings.home)}; if your settings are in a FILE: export"
            " FENCEPOST_CONFIG=FILE; otherwise set FENCEPOST_DATABASE_URL to yours, or start one"
            " with: fencepost up"
        )


@contextmanager
def open_snapshot_session(*, require: Collection[str] = ()) -> Iterator[Session]:
    """Like ``open_session``, but all reads see one snapshot."""
    with open_session(require=require) as db, db.snapshot_transaction():
        yield db


def audit_actor_name() -> str:
    """Return the current user's name for the audit log."""
    try:
        return f"cli {getpass.getuser()}"
    except KeyError, OSError:  # in a container, the user id may have no name
        return f"cli {os.getuid()}"

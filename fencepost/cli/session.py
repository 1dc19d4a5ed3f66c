"""Settings and database connections for commands."""

from __future__ import annotations

import getpass
import os
from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

from psycopg import Connection, IsolationLevel

from fencepost import logs
from fencepost.cli.terminal import say
from fencepost.encryption.keyring import Keyring
from fencepost.errors import DatabaseUnavailableError, NotFoundError
from fencepost.local.postgres import database
from fencepost.settings import Settings
from fencepost.settings.secrets import has_database
from fencepost.store import edits
from fencepost.store.connections import Role, connect, errors_as_ours
from fencepost.store.each import Each, each_of
from fencepost.store.fleet import COPY_SECONDS, Fleet, Node, read_fleet
from fencepost.store.keys import DatabaseKeyStore
from fencepost.store.nodes import Reached, mark_if_edited, reach

Route = Callable[["Session", Fleet], Node]
"""Chooses the node that a command works on. Not called on a single database."""


@dataclass(frozen=True, slots=True)
class Session:
    """A command's database connection, with its settings and role."""

    conn: Connection[Any]
    settings: Settings
    role: Role

    @property
    def endpoint_keyring(self) -> Keyring:
        """The keyring for endpoint URLs, headers and signing secrets."""
        return self.settings.endpoint_keyring(DatabaseKeyStore(self.settings, self.role))

    @property
    def payload_keyring(self) -> Keyring:
        """The keyring for payloads and references."""
        return self.settings.keyring(DatabaseKeyStore(self.settings, self.role))

    def nodes(self) -> AbstractContextManager[Reached]:
        """Connect to the fleet's nodes in this role. This node's connection is ``conn`` itself."""
        return self._reach(read_fleet(self.conn))

    def _reach(self, fleet: Fleet) -> AbstractContextManager[Reached]:
        return reach(
            fleet,
            self.conn,
            lambda node: open_connection(settings_at(self.settings, node), self.role),
        )

    @contextmanager
    def everywhere(self) -> Iterator[Each]:
        """Read from this database and then the other nodes, and name those that are away."""
        with self.nodes() as reached, ExitStack() as stack:
            others = [conn for conn in reached.conns.values() if conn is not self.conn]
            for conn in others:
                conn.isolation_level = self.conn.isolation_level
                stack.enter_context(conn.transaction())
            for name in reached.away:
                say(f"Node {name} is away, so these figures leave it out.")
            yield each_of(self.conn, *others)

    @contextmanager
    def at(self, node: Node) -> Iterator[Session]:
        """Yield a session on a node of the fleet, in autocommit mode if it is another one."""
        if node.is_here:
            yield self
            return
        settings = settings_at(self.settings, node)
        try:
            conn = open_connection(settings, self.role)
        except DatabaseUnavailableError as error:
            raise DatabaseUnavailableError(f"this needs node {node.name}. {error}") from error
        with conn:
            yield Session(conn, settings, self.role)

    @contextmanager
    def transaction(self, *, force_rollback: bool = False) -> Iterator[None]:
        """Run a transaction. If it edits a fleet's configuration, put that in force."""
        mark, subjects = None, []
        with self.conn.transaction(force_rollback=force_rollback):
            yield
            if not force_rollback and self.role != "producer" and (fleet := read_fleet(self.conn)):
                subjects, mark = edits.list_own(self.conn), mark_if_edited(self.conn)
        if mark is None:
            return
        with self._reach(fleet) as reached:
            outcome = edits.put_in_force(
                fleet, reached.lend, mark=mark, subjects=subjects, seconds=COPY_SECONDS
            )
        for name in outcome.behind:
            effect = (
                "so it is not in force there"
                if name in outcome.not_in_force
                else "and holds back whatever that concerns"
            )
            say(f"Node {name} does not have this change yet, {effect}; see: fencepost node list")


@contextmanager
def session(
    *,
    require: Collection[str] = (),
    role: Role = "dashboard",
    is_snapshot: bool = False,
    route: Route | None = None,
) -> Iterator[Session]:
    """Like ``connected``, in one transaction. With ``is_snapshot``, all reads are consistent."""
    with connected(require=require, role=role, route=route) as current:
        if is_snapshot:
            current.conn.isolation_level = IsolationLevel.REPEATABLE_READ
        with current.transaction():
            yield current


@contextmanager
def connected(
    *, require: Collection[str] = (), role: Role = "dashboard", route: Route | None = None
) -> Iterator[Session]:
    """Load the settings, including those in ``require``, and connect in autocommit mode.

    An embedded database that is not running is started for the duration of the block.
    """
    settings = Settings.load(require=require, program="command")
    if settings.is_embedded and not has_database(settings.home):
        raise NotFoundError(
            f"there is no database in {settings.home} yet; start one with: fencepost up"
            " (or set FENCEPOST_HOME or FENCEPOST_DATABASE_URL)"
        )
    with (
        database(settings) as resolved,
        errors_as_ours(),
        open_connection(resolved, role) as conn,
    ):
        current = Session(conn, resolved, role)
        if route and (fleet := read_fleet(conn)):
            with current.at(route(current, fleet)) as there:
                yield there
        else:
            yield current


def open_connection(settings: Settings, role: Role) -> Connection[Any]:
    """Connect to a running database as ``role``, in autocommit mode."""
    if settings.database_url is None:
        raise ValueError("a session needs a database URL")
    logs.set_format(settings.log_format)
    return connect(settings.database_url, role=role, schema=settings.schema, name="fencepost cli")


def settings_at(settings: Settings, node: Node) -> Settings:
    """Return the settings with another node's address, and the same login."""
    if node.is_here or settings.database_url is None:
        return settings
    return settings.connected_to(node.url(settings.database_url))


def actor() -> str:
    """Return the current user's name for the audit log."""
    try:
        return f"cli {getpass.getuser()}"
    except (KeyError, OSError):  # a container's user without a name
        return f"cli {os.getuid()}"

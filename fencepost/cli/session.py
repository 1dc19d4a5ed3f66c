"""A command's settings and connections: the ``OperationContext`` that it passes to operations."""

import getpass
import os
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import (
    AbstractContextManager,
    ExitStack,
    closing,
    contextmanager,
    nullcontext,
    suppress,
)
from dataclasses import replace
from functools import cached_property
from typing import Any

import psycopg
from psycopg import Connection

from fencepost.cli.terminal import print_to_stderr
from fencepost.encryption.keyring import Keyring
from fencepost.errors import (
    ConflictError,
    NodeUnreachableError,
    NotFoundError,
    SettingsError,
)
from fencepost.events import TENANT_WILDCARD
from fencepost.local.postgres import ensure_database_running
from fencepost.operations.connections import open_cli_connection, settings_for_node
from fencepost.operations.context import Caller, OperationContext
from fencepost.producer import Producer
from fencepost.settings import Settings
from fencepost.settings.secrets import has_embedded_database, wrong_home_folder_advice
from fencepost.store.configuration.keys import DatabaseKeyStore
from fencepost.store.connections import (
    DatabaseRole,
    is_database_outage,
    translate_database_errors,
)
from fencepost.store.fleet import Fleet, Node, edits, read_fleet, tenant_home_and_former_nodes
from fencepost.store.fleet.asking import connect_to_nodes


class DeliberateRollbackError(Exception):
    """Raised to roll back a transaction on purpose, as a dry run does."""


class Session(OperationContext):
    """A command's database connections: the configured database, and other nodes on demand.

    All connections are in autocommit mode, and use ``role``.
    """

    def __init__(self, conn: Connection[Any], settings: Settings, role: DatabaseRole) -> None:
        self.role = role
        self._settings = settings
        self._local_conn = conn
        self._node: Node | None = None
        # A producer gets an empty fleet, since its database role cannot read the list of nodes.
        self._fleet: Fleet | None = Fleet() if role == "producer" else None
        self._selected_nodes: Sequence[Node] | None = None
        self._conns_by_node: dict[str, Connection[Any]] = {}
        self._errors_by_node: dict[str, str] = {}  # the error of each unreachable node, by name
        self._skipped_node_names: set[str] = set()
        self._exit_stack = ExitStack()

    def close(self) -> None:
        """Close the connections to the other nodes."""
        self._exit_stack.close()

    @property
    def caller(self) -> Caller:
        return Caller(audit_actor_name())

    @property
    def settings(self) -> Settings:
        return settings_for_node(self._settings, self._node) if self._node else self._settings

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
        return self._local_conn if self._node is None else self._get_or_open_node_conn(self._node)

    @contextmanager
    def transaction(self, *, timeout: str | None = None) -> Iterator[Connection[Any]]:
        del timeout
        with (conn := self.conn).transaction():
            yield conn

    @contextmanager
    def snapshot_transaction(self) -> Iterator[None]:
        """Make all reads of the current node consistent with each other."""
        with self.transaction() as conn:
            conn.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
            yield

    @contextmanager
    def transaction_on_each_node(self) -> Iterator[None]:
        """Run the block in a transaction on each node. DeliberateRollbackError undoes them all."""
        self._connect_to_nodes(self.nodes_to_query())
        with suppress(DeliberateRollbackError), ExitStack() as stack:
            for conn in (self._local_conn, *self._conns_by_node.values()):
                stack.enter_context(conn.transaction())
            try:
                yield
            except ConflictError:
                stack.close()  # commit, so that the audit log keeps the refused command
                raise

    @property
    def fleet(self) -> Fleet:
        if self._fleet is None:
            self._fleet = read_fleet(self._local_conn)
        return self._fleet

    def refresh_fleet(self) -> Fleet:
        with suppress(SettingsError), open_cli_connection(self._settings, "dashboard") as conn:
            self._fleet = read_fleet(conn)
        return self.fleet

    @property
    def current_node(self) -> Node | None:
        if self._node:
            return self._node
        return self.fleet.connected_node if self.fleet else None

    @property
    def unreachable_node_names(self) -> set[str]:
        return self._skipped_node_names

    def limit_to_nodes(self, nodes: Iterable[Node]) -> None:
        """Restrict the session's fleet-wide queries to the given nodes."""
        self._selected_nodes = list(dict.fromkeys(nodes))

    def nodes_to_query(self, tenant: str | None = None) -> Sequence[Node]:
        if self.fleet and tenant and tenant != TENANT_WILDCARD:
            return tenant_home_and_former_nodes(self.conn, self.fleet, tenant)
        return self._selected_nodes or self.fleet.nodes

    def run_on_each_node[ResultT](
        self, work: Callable[[Connection[Any]], ResultT], among: Sequence[Node] | None = None
    ) -> list[ResultT]:
        among = self.nodes_to_query() if among is None else among
        self._connect_to_nodes(among)
        results = []
        visited: Sequence[Node | None] = among or (None,)
        for node in visited:
            with suppress(NodeUnreachableError), self.using_node(node), self.transaction() as conn:
                results.append(work(conn))
        absent = [node.name for node in among if node.name in self._errors_by_node]
        self._skipped_node_names.update(absent)
        if not results:
            raise self.node_unreachable_error(*absent)
        return results

    @contextmanager
    def using_node(self, node: Node | None) -> Iterator[None]:
        previous_node = self._node
        self.switch_to_node(node)
        try:
            yield
        except psycopg.Error as error:
            if node is None or node.is_here or not is_database_outage(error):
                raise
            self._errors_by_node[node.name] = " ".join(str(error).split())
            raise self.node_unreachable_error(node.name) from error
        finally:
            self._node = previous_node

    def switch_to_node(self, node: Node | None) -> None:
        if node is not None:
            self._get_or_open_node_conn(node)
            self._node = node

    def make_node_connector(self) -> edits.NodeConnector:
        return self._open_or_reuse_node_conn

    def _open_or_reuse_node_conn(self, node: Node) -> AbstractContextManager[Connection[Any]]:
        if self.role == "producer":
            return open_cli_connection(settings_for_node(self._settings, node), "dashboard")
        return nullcontext(self._get_or_open_node_conn(node))

    def node_unreachable_error(self, *names: str) -> NodeUnreachableError:
        why = self._errors_by_node.get(names[0], "")
        return NodeUnreachableError(
            f"this needs node {' and '.join(names)}, which is away. {why}".strip()
        )

    def warn_of_lagging_nodes(self, outcome: edits.EditPropagationResult) -> None:
        for name in outcome.behind:
            if name in outcome.not_in_force:
                effect = "so it is not in force there"
            else:
                effect = "so whatever that concerns waits there"
            print_to_stderr(
                f"Node {name} does not have this change yet, {effect}; see: fencepost node list"
            )

    def _get_or_open_node_conn(self, node: Node) -> Connection[Any]:
        self._connect_to_nodes([node])
        if node.name in self._errors_by_node:
            raise self.node_unreachable_error(node.name)
        return self._local_conn if node.is_here else self._conns_by_node[node.name]

    def _connect_to_nodes(self, nodes: Iterable[Node]) -> None:
        """Connect to each given node, unless it is already connected or known to be unreachable."""

        def open_node_connection(node: Node) -> Connection[Any]:
            return open_cli_connection(settings_for_node(self._settings, node), self.role)

        tried = self._conns_by_node.keys() | self._errors_by_node
        conns, away = connect_to_nodes(
            [node for node in nodes if not node.is_here and node.name not in tried],
            self._local_conn,
            open_node_connection,
            self._exit_stack,
            is_producer=self.role == "producer",
        )
        self._conns_by_node |= conns
        self._errors_by_node |= away


@contextmanager
def open_session(
    *, require: Collection[str] = (), role: DatabaseRole = "dashboard"
) -> Iterator[Session]:
    """Load the settings, including those in ``require``, and connect.

    An embedded database that is not running is started for the duration of the block. At its end,
    the user is told which nodes were unreachable and are missing from the result.
    """
    settings = Settings.load(require=require, program="command")
    require_embedded_db_exists(settings)
    with (
        ensure_database_running(settings) as resolved,
        translate_database_errors(),
        open_cli_connection(resolved, role) as conn,
        closing(Session(conn, resolved, role)) as db,
    ):
        yield db
        for name in sorted(db.unreachable_node_names):
            print_to_stderr(f"Node {name} is away, so this leaves it out.")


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
    """Like ``open_session``, but all reads of the current node see one snapshot."""
    with open_session(require=require) as db, db.snapshot_transaction():
        yield db


def audit_actor_name() -> str:
    """Return the current user's name for the audit log."""
    try:
        return f"cli {getpass.getuser()}"
    except KeyError, OSError:  # in a container, the user id may have no name
        return f"cli {os.getuid()}"

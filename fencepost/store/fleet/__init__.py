"""The nodes of a fleet, how to connect to them, and how far replication to them has got.

A *mark* is a rising number that the owner commits. A node that has a mark has all earlier edits.
"""

import threading
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, Final
from uuid import UUID

from psycopg import Connection
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from fencepost.errors import DatabaseUnavailableError, NotFoundError, WrongNodeError
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import as_dict, fetch_all, fetch_value

_SQL: Final = load_named_statements("fleet/fleet.sql")
_ADDRESS_CONNINFO_KEYS: Final = ("host", "hostaddr", "port", "dbname", "target_session_attrs")
_REPLICATION_POLL_SECONDS: Final = 0.005
REPLICATION_TIMEOUT_SECONDS: Final = 2.0
"""How long an edit waits to be replicated to the other nodes."""
MAX_ROW_CHANGES_PER_REPORT: Final = 200
REPLICATION_MARK_INTERVAL: Final = timedelta(seconds=10)


@dataclass(frozen=True, slots=True)
class Node:
    """One database of a fleet. ``is_here`` is true for the node that the fleet was read from."""

    name: str
    id: UUID
    address: str
    is_owner: bool
    is_here: bool = field(compare=False)

    def url(self, own_url: str) -> str:
        """Return a connection string for this node, with the login and options of ``own_url``."""
        return replace_database_address(own_url, self.address)


@dataclass(frozen=True, slots=True)
class Fleet:
    """The nodes of a fleet, owner first. For a single database it is empty, and so false."""

    nodes: tuple[Node, ...] = ()

    def __len__(self) -> int:
        return len(self.nodes)

    def __iter__(self) -> Iterator[Node]:
        return iter(self.nodes)

    @property
    def owner(self) -> Node:
        """The node that takes edits."""
        return self.nodes[0]

    @property
    def connected_node(self) -> Node:
        """The node that this fleet was read from."""
        return next(node for node in self if node.is_here)

    def get_node(self, name: str | None) -> Node:
        """Return the node with this name, or the owner if it is None. Raises NotFoundError."""
        for node in self:
            if name in {None, node.name}:
                return node
        if not self:
            raise NotFoundError("this database is not in a fleet; see: fencepost node add --help")
        names = ", ".join(node.name for node in self)
        raise NotFoundError(f"there is no node {name!r}; the fleet has {names}")


def read_fleet(conn: Connection[Any]) -> Fleet:
    """Return the fleet as this database knows it."""
    return Fleet(tuple(fetch_all(conn, Node, _SQL.list_nodes)))


def tenant_home_and_former_nodes(conn: Connection[Any], fleet: Fleet, tenant: str) -> list[Node]:
    """Return the node where a tenant lives, followed by those where it lived before."""
    name, former = conn.execute(
        _SQL.read_tenant_home_and_former_nodes, {"tenant": tenant}
    ).fetchone() or (None, [])
    home = fleet.get_node(name)
    return [home, *(node for node in fleet if node.name in former and node != home)]


def read_tenant_home_nodes(conn: Connection[Any], tenants: Iterable[str]) -> dict[str, str]:
    """Return the node of each of these tenants that does not live on the owner."""
    return dict(conn.execute(_SQL.read_tenant_home_nodes, {"tenants": list(tenants)}).fetchall())


def database_address_of(url: str) -> str:
    """Return the part of a connection string that says where a database is."""
    conninfo = conninfo_to_dict(url)
    return make_conninfo(
        **{key: str(conninfo[key]) for key in _ADDRESS_CONNINFO_KEYS if key in conninfo}
    )


def replace_database_address(url: str, address: str) -> str:
    """Return ``url`` pointed at another database. What ``address`` sets takes precedence."""
    other_options = {
        key: str(value)
        for key, value in conninfo_to_dict(url).items()
        if key not in _ADDRESS_CONNINFO_KEYS
    }
    return make_conninfo(make_conninfo(**other_options), **conninfo_to_dict(address))


def write_replication_mark(owner: Connection[Any]) -> int | None:
    """Commit a new replication mark and return it, or return None if this node is not the owner.

    A mark is a rising number. A node that has received a mark has all the edits made before it.
    """
    return fetch_value(owner, _SQL.write_replication_mark)


def read_replication_mark(conn: Connection[Any]) -> int:
    """Return the latest replication mark that has reached this node from the owner."""
    return fetch_value(conn, _SQL.read_replication_mark) or 0


def wait_for_replication(conn: Connection[Any], mark: int, *, seconds: float) -> bool:
    """Wait until this node has received the owner's replication mark. Return False on timeout."""
    deadline = time.monotonic() + seconds
    while read_replication_mark(conn) < mark:
        if time.monotonic() > deadline:
            return False
        threading.Event().wait(_REPLICATION_POLL_SECONDS)
    return True


def is_report_to_owner_due(conn: Connection[Any]) -> bool:
    """Return whether this node has changes to report, or has had no recent replication mark."""
    return bool(
        fetch_value(conn, _SQL.is_report_to_owner_due, {"interval": REPLICATION_MARK_INTERVAL})
    )


def report_row_changes_to_owner(conn: Connection[Any], owner: Connection[Any]) -> int:
    """Tell the owner what this node changed in its copied rows, and return the number of reports.

    This also writes a new replication mark. Both connections are in autocommit mode. A report that
    is sent twice changes nothing.
    """
    # Only the owner can write a replication mark, so None means that this is another database. That
    # can happen if the owner's address says localhost.
    if write_replication_mark(owner) is None:
        raise DatabaseUnavailableError("its address leads to another database")
    reports = fetch_all(
        conn, as_dict, _SQL.list_reports_to_owner, {"maximum": MAX_ROW_CHANGES_PER_REPORT}
    )
    for report in reports:
        owner.execute(_SQL.apply_report_on_owner, report)
        conn.execute(_SQL.delete_sent_report, report)
    return len(reports)


STALE_COPY_MESSAGE = (
    "the tenant's node has not yet learned from the owner that the tenant lives there;"
    " try again shortly, or see: fencepost doctor"
)


def is_stale_copy_error(refusal: WrongNodeError) -> bool:
    """Return whether a node refused a tenant because its copy is stale, not because of a move."""
    return str(refusal).startswith("this tenant lives on")

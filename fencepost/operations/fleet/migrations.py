"""Migrating the nodes of a fleet in the right order."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import NamedTuple

from psycopg.errors import InsufficientPrivilege, UndefinedTable

from fencepost.errors import DatabaseUnavailableError, FencepostError, SchemaError, SettingsError
from fencepost.operations.connections import open_cli_connection, settings_for_node
from fencepost.operations.fleet.nodes import open_fleet_connections
from fencepost.settings import Settings
from fencepost.store.fleet import Fleet
from fencepost.store.schema import current_revision


class NodeNotMigratedError(FencepostError):
    """A fleet's migration stopped at a node. The message may have several lines."""


class NodeRevisions(NamedTuple):
    """A fleet, with each node's revision or connection error."""

    fleet: Fleet
    revisions: Mapping[str, str]
    away: Mapping[str, str]


def read_nodes(settings: Settings, *, is_required: bool) -> NodeRevisions:
    """Return each node's revision. A single database, or an empty one, has no nodes."""
    try:
        with (
            suppress(SchemaError, UndefinedTable),  # the schema is missing, or has no fleet tables
            open_cli_connection(settings, "owner") as conn,
            open_fleet_connections(conn, settings, "owner") as nodes,
        ):
            revisions = {name: current_revision(each) or "" for name, each in nodes.conns.items()}
            return NodeRevisions(nodes.fleet, revisions, nodes.away)
    except SettingsError, InsufficientPrivilege:
        # Missing privileges can be ignored here: the migration grants them, or says why it cannot.
        if is_required:
            raise
    return NodeRevisions(Fleet(), {}, {})


def migrate_all_nodes(
    settings: Settings, nodes: NodeRevisions, run: Callable[[Settings], str]
) -> Iterator[tuple[str, str]]:
    """Migrate the owner last, since a node cannot replicate a column that it lacks."""
    owner = nodes.fleet.owner
    if not owner.is_here and owner.name not in nodes.away:
        # Read the list of nodes from the owner, since this node's replica of the list may be stale.
        settings = settings_for_node(settings, owner)
        nodes = read_nodes(settings, is_required=True)
    for node in sorted(nodes.fleet, key=lambda node: (node.is_owner, node.name in nodes.away)):
        try:
            if node.name in nodes.away:
                raise DatabaseUnavailableError(nodes.away[node.name])
            revision = run(settings_for_node(settings, node))
        except FencepostError as error:
            rest = "" if node.is_owner else ", nor is the owner"
            message = f"node {node.name} is not migrated{rest}: {error}"
            raise NodeNotMigratedError(message) from error
        yield node.name, revision


def warn_of_nodes_behind(nodes: NodeRevisions, newest: str, say: Callable[[str], object]) -> None:
    """Name the other nodes that are, or may be, at a revision before ``newest``."""
    for name, revision in nodes.revisions.items():
        if name != nodes.fleet.connected_node.name and revision < newest:
            risk = ", and its copies may stall" if nodes.fleet.connected_node.is_owner else ""
            say(f"Node {name} is still at {revision}{risk}; run: fencepost migrate --all-nodes")
    for name, why in nodes.away.items():
        say(f"Node {name} is away, and may be behind: {why}")

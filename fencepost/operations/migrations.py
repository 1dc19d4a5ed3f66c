"""Creating or upgrading the schema of a database, or of all nodes of a fleet."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from psycopg import Connection
from psycopg.errors import InsufficientPrivilege, UndefinedTable

from fencepost.errors import DatabaseUnavailableError, FencepostError, SchemaError, SettingsError
from fencepost.operations import release
from fencepost.operations.connections import (
    open_cli_connection,
    open_fleet_connections,
    settings_for_node,
)
from fencepost.settings import Settings
from fencepost.store.fleet import Fleet
from fencepost.store.installation import checks, environment
from fencepost.store.publishing import publish
from fencepost.store.schema import current_revision, migrate

_Say = Callable[[str], object]


class NodeNotMigratedError(FencepostError):
    """A fleet's migration stopped at a node. The message may have several lines."""


class _Nodes(NamedTuple):
    """A fleet, with each node's revision or connection error."""

    fleet: Fleet
    revisions: Mapping[str, str]
    away: Mapping[str, str]


def migrate_nodes(
    settings: Settings,
    *,
    upcoming: Settings | None,
    all_nodes: bool,
    despite_subscribers: bool,
    despite_missing_keys: bool,
    say: _Say,
) -> Iterator[tuple[str | None, str]]:
    """Yield each migrated node and its revision. None stands for the configured database alone.

    ``upcoming`` are the settings of a platform's release, which are first checked on every node.
    """
    nodes = _read_nodes(settings, is_required=all_nodes)
    if upcoming:
        others = [node for node in nodes.fleet if not node.is_here and node.name not in nodes.away]
        for each in (upcoming, *(settings_for_node(upcoming, node) for node in others)):
            release.check_against_database(each, despite_missing_keys=despite_missing_keys, say=say)
    run = partial(migrate_and_store_settings, despite_subscribers=despite_subscribers, say=say)
    if all_nodes and nodes.fleet:
        yield from _migrate_all_nodes(settings, nodes, run)
    else:
        revision = run(settings)
        yield None, revision
        _warn_of_nodes_behind(nodes, revision, say)


def migrate_and_store_settings(
    settings: Settings, *, despite_subscribers: bool = False, say: _Say = lambda _line: None
) -> str:
    """Migrate, store the publishing limits and the environment, and return the schema revision."""
    if settings.database_url is None:
        raise ValueError("migrating needs a database URL")
    revision = migrate(
        settings.database_url, settings.schema, despite_subscribers=despite_subscribers, say=say
    )
    with open_cli_connection(settings, "owner") as conn, conn.transaction():
        publish.save_publish_settings(
            conn,
            require_sealed=settings.require_sealed,
            max_payload_bytes=settings.max_payload_bytes,
        )
        if shared := checks.describe_shared_schema(conn):
            say(f"Warning: the schema {settings.schema} {shared}; {checks.SHARED_SCHEMA_ADVICE}")
        if settings.environment:
            _register_environment_name(conn, settings.environment, say)
    return revision


def _read_nodes(settings: Settings, *, is_required: bool) -> _Nodes:
    try:
        with (
            suppress(SchemaError, UndefinedTable),  # the schema is missing, or has no fleet tables
            open_cli_connection(settings, "owner") as conn,
            open_fleet_connections(conn, settings, "owner") as nodes,
        ):
            revisions = {name: current_revision(each) or "" for name, each in nodes.conns.items()}
            return _Nodes(nodes.fleet, revisions, nodes.away)
    except (SettingsError, InsufficientPrivilege):
        # Missing privileges can be ignored here: the migration grants them, or says why it cannot.
        if is_required:
            raise
    return _Nodes(Fleet(), {}, {})


def _migrate_all_nodes(
    settings: Settings, nodes: _Nodes, run: Callable[[Settings], str]
) -> Iterator[tuple[str, str]]:
    """Migrate the owner last, since a node cannot replicate a column that it lacks."""
    owner = nodes.fleet.owner
    if not owner.is_here and owner.name not in nodes.away:
        # Read the list of nodes from the owner, since this node's replica of the list may be stale.
        settings = settings_for_node(settings, owner)
        nodes = _read_nodes(settings, is_required=True)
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


def _warn_of_nodes_behind(nodes: _Nodes, newest: str, say: _Say) -> None:
    for name, revision in nodes.revisions.items():
        if name != nodes.fleet.connected_node.name and revision < newest:
            risk = ", and its copies may stall" if nodes.fleet.connected_node.is_owner else ""
            say(f"Node {name} is still at {revision}{risk}; run: fencepost migrate --all-nodes")
    for name, why in nodes.away.items():
        say(f"Node {name} is away, and may be behind: {why}")


def _register_environment_name(conn: Connection[Any], name: str, say: _Say) -> None:
    before = environment.read_accepted_environments(conn, name)
    names = environment.record_environment_if_accepted(conn, name)
    if name not in names:
        say(
            f"Note: {environment.explain_environment_mismatch(name, names)};"
            f" {environment.ENVIRONMENT_MISMATCH_ADVICE}"
        )
    elif before and before.is_open and not before.names:
        say(
            "Note: this database had no name, and now belongs to"
            f" {environment.format_environment_names(name)}. If it is a copy, start no worker"
            " before: fencepost environment detach --force"
        )

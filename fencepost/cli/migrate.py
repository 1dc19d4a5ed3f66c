"""``fencepost migrate``: create or upgrade the schema."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import closing, suppress
from typing import Any

import click
from psycopg import Connection
from psycopg.errors import InsufficientPrivilege, UndefinedTable

from fencepost.cli import release
from fencepost.cli.root import CommandWithExamples
from fencepost.cli.session import Session
from fencepost.cli.terminal import print_to_stderr
from fencepost.errors import DatabaseUnavailableError, FencepostError, SchemaError, SettingsError
from fencepost.local.postgres import ensure_database_running
from fencepost.operations import first_access
from fencepost.operations.connections import open_cli_connection, settings_for_node
from fencepost.settings import Settings
from fencepost.store.fleet import Fleet
from fencepost.store.installation import checks, environment
from fencepost.store.publishing import publish
from fencepost.store.schema import current_revision, migrate


@click.command(
    "migrate",
    cls=CommandWithExamples,
    examples=(
        "fencepost migrate",
        "fencepost migrate --all-nodes",
        "FENCEPOST_DATABASE_URL=postgresql://owner@db/app fencepost migrate",
    ),
)
@click.option("--all-nodes", is_flag=True, help="Migrate every node of a fleet, the owner last.")
@click.option(
    "--despite-subscribers",
    is_flag=True,
    help="Change the schema although another server replicates this database logically.",
)
@click.option(
    "--despite-missing-keys",
    is_flag=True,
    help="With FENCEPOST_PLATFORM, succeed although a key that is in use is not set.",
)
def migrate_command(
    *, all_nodes: bool, despite_subscribers: bool, despite_missing_keys: bool
) -> None:
    """Create or upgrade the database schema.

    Creates missing roles, tables and functions, restores their owners and grants, and stores
    FENCEPOST_REQUIRE_SEALED and FENCEPOST_MAX_PAYLOAD_BYTES in the database. Safe to rerun. Workers
    and dashboards of the previous release keep working during the upgrade.

    Adds the user of FENCEPOST_ADMIN_PASSWORD and the token FENCEPOST_ADMIN_TOKEN, if they are new.

    The database user must own the database, and may need CREATEROLE the first time.
    """
    configured = Settings.load(program="migrate")
    upcoming = release.load_new_settings() if configured.platform else None
    with ensure_database_running(configured) as settings:
        fleet, revisions, away = _read_node_schema_revisions(settings, is_required=all_nodes)
        if upcoming:
            others = [node for node in fleet if node.name not in {fleet.connected_node.name, *away}]
            for each in (upcoming, *(settings_for_node(upcoming, node) for node in others)):
                release.check_against_database(each, despite_missing_keys=despite_missing_keys)
        if all_nodes and fleet:
            _migrate_all_nodes(settings, fleet, away, despite_subscribers=despite_subscribers)
        else:
            revision = migrate_and_store_settings(settings, despite_subscribers=despite_subscribers)
            click.echo(f"The schema {settings.schema} is at {revision}.")
            _warn_of_nodes_behind(fleet, revision, revisions, away)
        set_up_first_access(settings)
        if upcoming:
            release.warn_of_other_installations(settings)


def _warn_of_nodes_behind(
    fleet: Fleet, revision: str, revisions: Mapping[str, str], away: Mapping[str, str]
) -> None:
    for name, node_revision in revisions.items():
        if name != fleet.connected_node.name and node_revision < revision:
            risk = ", and its copies may stall" if fleet.connected_node.is_owner else ""
            print_to_stderr(
                f"Node {name} is still at {node_revision}{risk}; run: fencepost migrate --all-nodes"
            )
    for name, why in away.items():
        print_to_stderr(f"Node {name} is away, and may be behind: {why}")


def _read_node_schema_revisions(
    settings: Settings, *, is_required: bool
) -> tuple[Fleet, dict[str, str], Mapping[str, str]]:
    """Return the fleet, its nodes' revisions and connection errors. Works on old schemas too."""
    try:
        with (
            suppress(SchemaError, UndefinedTable),  # the schema is missing, or has no fleet tables
            open_cli_connection(settings, "owner") as conn,
            closing(Session(conn, settings, "owner")) as db,
        ):
            connections = db.connect_to_all_nodes()
            revisions = {
                name: current_revision(each) or "" for name, each in connections.conns.items()
            }
            return connections.fleet, revisions, connections.away
    except (SettingsError, InsufficientPrivilege):
        # Missing privileges can be ignored here: the migration grants them, or says why it cannot.
        if is_required:
            raise
    return Fleet(), {}, {}


def _migrate_all_nodes(
    settings: Settings, fleet: Fleet, away: Mapping[str, str], *, despite_subscribers: bool
) -> None:
    """Migrate the owner last, since a node cannot replicate a column that it lacks."""
    if not fleet.connected_node.is_owner and fleet.owner.name not in away:
        # Read the list of nodes from the owner, since this node's replica of the list may be stale.
        settings = settings_for_node(settings, fleet.owner)
        fleet, _, away = _read_node_schema_revisions(settings, is_required=True)
    for node in sorted(fleet, key=lambda node: (node.is_owner, node.name in away)):
        try:
            if node.name in away:
                raise DatabaseUnavailableError(away[node.name])
            revision = migrate_and_store_settings(
                settings_for_node(settings, node), despite_subscribers=despite_subscribers
            )
        except FencepostError as error:
            rest = "" if node.is_owner else ", nor is the owner"
            raise click.ClickException(
                f"node {node.name} is not migrated{rest}: {error}"
            ) from error
        click.echo(f"Node {node.name}: the schema {settings.schema} is at {revision}.")


def migrate_and_store_settings(settings: Settings, *, despite_subscribers: bool = False) -> str:
    """Migrate, store the publishing limits and the environment, and return the schema revision."""
    if settings.database_url is None:
        raise ValueError("migrating needs a database URL")
    revision = migrate(
        settings.database_url,
        settings.schema,
        despite_subscribers=despite_subscribers,
        say=print_to_stderr,
    )
    with open_cli_connection(settings, "owner") as conn, conn.transaction():
        publish.save_publish_settings(
            conn,
            require_sealed=settings.require_sealed,
            max_payload_bytes=settings.max_payload_bytes,
        )
        if shared := checks.describe_shared_schema(conn):
            print_to_stderr(
                f"Warning: the schema {settings.schema} {shared}; {checks.SHARED_SCHEMA_ADVICE}"
            )
        if settings.environment:
            _register_environment_name(conn, settings.environment)
    return revision


def set_up_first_access(settings: Settings) -> None:
    """Add the administrator and the token that the settings hold, and say what happened."""
    if not (settings.admin_password or settings.admin_token):
        return
    with (
        open_cli_connection(settings, "owner") as conn,
        closing(Session(conn, settings, "owner")) as db,
    ):
        if settings.admin_password:
            click.echo(first_access.ensure_admin(db, settings.admin_name, settings.admin_password))
        if settings.admin_token:
            click.echo(first_access.ensure_token(db, settings.admin_token))


def _register_environment_name(conn: Connection[Any], name: str) -> None:
    before = environment.read_accepted_environments(conn, name)
    names = environment.record_environment_if_accepted(conn, name)
    if name not in names:
        print_to_stderr(
            f"Note: {environment.explain_environment_mismatch(name, names)};"
            f" {environment.ENVIRONMENT_MISMATCH_ADVICE}"
        )
    elif before and before.is_open and not before.names:
        print_to_stderr(
            "Note: this database had no name, and now belongs to"
            f" {environment.format_environment_names(name)}. If it is a copy, start no worker"
            " before: fencepost environment detach --force"
        )

"""``fencepost migrate``: create or upgrade the schema."""

from contextlib import closing

import click

from fencepost.cli.root import CommandWithExamples
from fencepost.cli.session import Session
from fencepost.cli.terminal import print_to_stderr
from fencepost.local.postgres import ensure_database_running
from fencepost.operations import first_access, migrations, release
from fencepost.operations.connections import open_cli_connection
from fencepost.operations.fleet.migrations import NodeNotMigratedError
from fencepost.settings import Settings

despite_missing_keys_option = click.option(
    "--despite-missing-keys",
    is_flag=True,
    help="In a platform's release step or in setup, go on although a key in use is missing.",
)
without_roles_option = click.option(
    "--without-roles",
    is_flag=True,
    help="If the login can neither create nor use Fencepost's roles, run everything as that login.",
)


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
@despite_missing_keys_option
@without_roles_option
def migrate_command(**flags: bool) -> None:
    """Create or upgrade the database schema.

    Creates missing roles, tables and functions, restores their owners and grants, and stores
    FENCEPOST_REQUIRE_SEALED and FENCEPOST_MAX_PAYLOAD_BYTES in the database. Safe to rerun. Workers
    and dashboards of the previous release keep working during the upgrade.

    Adds the user of FENCEPOST_ADMIN_PASSWORD and the token FENCEPOST_ADMIN_TOKEN, if they are new.

    The database user must own the database, and may need CREATEROLE the first time.
    """
    configured = Settings.load(program="migrate")
    upcoming = release.load_new_settings() if configured.platform else None
    if upcoming:
        click.echo(f"The web process will answer for {', '.join(upcoming.trusted_hosts)}.")
    with ensure_database_running(configured) as settings:
        steps = migrations.migrate_nodes(settings, upcoming=upcoming, say=print_to_stderr, **flags)
        try:
            for node, revision in steps:
                subject = f"Node {node}: the schema" if node else "The schema"
                click.echo(f"{subject} {settings.schema} is at {revision}.")
        except NodeNotMigratedError as error:
            raise click.ClickException(str(error)) from error  # this keeps its line breaks
        set_up_first_access(settings)
        if upcoming:
            release.warn_of_other_installations(settings, say=print_to_stderr)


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

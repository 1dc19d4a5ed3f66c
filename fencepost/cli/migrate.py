"""``fencepost migrate``: create or upgrade the schema."""

import click

from fencepost.cli.root import CommandWithExamples
from fencepost.cli.terminal import print_to_stderr
from fencepost.local.postgres import ensure_database_running
from fencepost.operations import migrations
from fencepost.operations.connections import open_cli_connection
from fencepost.operations.environment_names import require_name
from fencepost.settings import Settings
from fencepost.store.connections import schema_of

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
        "FENCEPOST_DATABASE_URL=postgresql://owner@db/app fencepost migrate",
    ),
)
@click.option(
    "--despite-subscribers",
    is_flag=True,
    help="Change the schema although another server replicates this database logically.",
)
@click.option(
    "--another-installation",
    is_flag=True,
    help="Install into FENCEPOST_SCHEMA although another schema of the database has Fencepost.",
)
@despite_missing_keys_option
@without_roles_option
@click.option(
    "--split-fleet",
    is_flag=True,
    help="First make this node of a fleet an installation of its own. Run it on the owner last.",
)
def migrate_command(*, split_fleet: bool, despite_missing_keys: bool, **flags: bool) -> None:
    """Create or upgrade the database schema.

    Creates missing roles, tables and functions, restores their owners and grants, and stores the
    settings that the installation remembers. One that is not given keeps its value. Safe to rerun.

    An upgrade's last step shuts out the workers and dashboards of earlier releases, so restart them
    afterwards. Your application goes on publishing. Going back takes a backup.

    Adds the user of FENCEPOST_ADMIN_PASSWORD and the token FENCEPOST_ADMIN_TOKEN, if they are new.

    It needs FENCEPOST_ENVIRONMENT. The database user must own the database, and may need CREATEROLE
    the first time.
    """
    configured = Settings.load(program="migrate")
    require_name(configured)
    upcoming = None
    if configured.platform:
        from fencepost.operations.release import load_new_settings

        upcoming = load_new_settings()
        click.echo(f"The web process will answer for {', '.join(upcoming.trusted_hosts)}.")
    with ensure_database_running(configured) as settings:
        if upcoming:
            from fencepost.operations.release import check_against_database

            check_against_database(
                upcoming, despite_missing_keys=despite_missing_keys, say=print_to_stderr
            )
        if split_fleet:
            from fencepost.cli.session import audit_actor_name
            from fencepost.operations import split

            with_keys = Settings.load(program="command")
            split.split_fleet(with_keys, actor=audit_actor_name(), echo=click.echo)
        revision = migrations.migrate_and_store_settings(settings, say=print_to_stderr, **flags)
        with open_cli_connection(settings, "owner") as conn:
            click.echo(f"The schema {schema_of(conn)} is at {revision}.")
        set_up_first_access(settings)


def set_up_first_access(settings: Settings) -> None:
    """Add the administrator and the token that the settings hold, and say what happened."""
    if not (settings.admin_password or settings.admin_token):
        return
    from fencepost.cli.session import Session
    from fencepost.operations import first_access

    with open_cli_connection(settings, "owner") as conn:
        db = Session(conn, settings, "owner")
        if settings.admin_password:
            click.echo(first_access.ensure_admin(db, settings.admin_name, settings.admin_password))
        if settings.admin_token:
            click.echo(first_access.ensure_token(db, settings.admin_token))

"""``fencepost setup``: from a machine with systemd to a running service."""

import os
import sys
from typing import TextIO

import click

from fencepost.cli.doctor import format_finding
from fencepost.cli.migrate import despite_missing_keys_option, without_roles_option
from fencepost.cli.root import EXIT_CODE_FAILURE, CommandWithExamples
from fencepost.cli.session import Session
from fencepost.cli.terminal import print_to_stderr
from fencepost.errors import SettingsError
from fencepost.local import readiness
from fencepost.local.services import dashboard_url_from_bind
from fencepost.operations import first_access, setup
from fencepost.operations.checks.installation import run_all_checks
from fencepost.operations.connections import open_cli_connection
from fencepost.settings import Settings, host
from fencepost.settings.database_url import parse_database_url
from fencepost.store.connections import read_single_login, roles_of, schema_of


@click.command(
    "setup",
    cls=CommandWithExamples,
    examples=(
        "sudo fencepost setup",
        "sudo fencepost setup --dry-run",
        "sudo fencepost setup --database-url-file url.txt --environment staging",
    ),
)
@click.option(
    "--database-url-file",
    type=click.File(encoding="utf-8-sig", errors="replace"),
    help="A file with the URL of the database's owner, or - for standard input. Default: ask.",
)
@click.option(
    "--environment",
    metavar="NAME",
    help="The name of this environment. Default: ask.",
)
@click.option(
    "--schema", metavar="NAME", help="Default: the schema that holds Fencepost, or else webhooks."
)
@click.option("--dry-run", is_flag=True, help="Print the steps as commands, and change nothing.")
@without_roles_option
@despite_missing_keys_option
@click.pass_context
def setup_command(
    ctx: click.Context,
    /,
    database_url_file: TextIO | None,
    environment: str | None,
    schema: str | None,
    *,
    dry_run: bool,
    **flags: bool,
) -> None:
    """Install and start Fencepost on this machine, under systemd.

    Writes the settings and keys to /etc/fencepost, installs the units, migrates the database,
    creates a login for the services if it may, starts the workers and the dashboard, and runs
    doctor. Afterwards, commands that you run with sudo use this installation.

    Run it again after an interruption, an upgrade or a change of the settings. It replaces no key
    or password, and restarts the services.
    """
    if not os.access(host.ROOT / "etc", os.W_OK):
        raise SettingsError("this needs root: run it with sudo")
    readiness.require_usable(host.ROOT)
    _take_variables_of_services()
    choices = setup.Choices(
        owner_url=_find_owner_url(database_url_file),
        schema=schema,
        environment=environment,
        ask_environment=_ask_environment,
        **flags,
    )
    steps = setup.plan(choices, say=print_to_stderr)
    if dry_run:
        for step in steps:
            click.echo("\n".join([f"# {step.title}", *step.by_hand]))
        click.echo("# Add a user, if there is none yet\nfencepost user add admin --role admin")
        click.echo("# Check the result\nfencepost doctor")
        return
    os.umask(0o022)  # the user fencepost reads the settings
    for step in steps:
        click.echo(step.title)
        try:
            step.run()
        except OSError as error:
            raise SettingsError(f"{error.filename}: {error.strerror}") from error
    is_well = _run_doctor()
    _print_next_steps(setup.load_settings(as_owner=False), is_running=bool(steps[-1].by_hand))
    ctx.exit(0 if is_well else EXIT_CODE_FAILURE)


def _take_variables_of_services() -> None:
    """Forget the shell's settings, so that what works here also works in the services."""
    for name in list(os.environ):
        if name.startswith(("FENCEPOST_", "PG")):
            del os.environ[name]
    os.environ.update(host.read_variables(as_owner=False))


def _find_owner_url(file: TextIO | None) -> str:
    stored = _parse_url(host.read_file("owner-url"))
    url = _parse_url(file.read()) if file else stored
    if stored and url != stored:
        path = host.path_of("owner-url")
        raise SettingsError(f"{path} has another URL; if it should not, edit that file")
    if not url and not file and sys.stdin.isatty():
        click.echo("The database's URL looks like postgresql://owner:password@host/database.")
        url = _parse_url(click.prompt("URL of its owner (not shown)", hide_input=True))
    if not url:
        raise click.UsageError("give the database's URL with --database-url-file")
    return url


def _parse_url(text: str) -> str:
    try:
        return text.strip() and parse_database_url(text.strip())
    except ValueError as error:
        raise SettingsError(f"the database's URL {error}") from None


def _ask_environment(advice: str) -> str:
    """Offer no default, because two environments that took it could not tell their copies apart."""
    if not sys.stdin.isatty():
        raise click.UsageError(f"give this environment's name with --environment. {advice}")
    click.echo(advice)
    return str(click.prompt("Name of this environment"))


def _run_doctor() -> bool:
    click.echo("Run doctor")
    _take_variables_of_services()
    findings = [each for each in run_all_checks() if each.level != "ok"]
    for finding in findings:
        click.echo(format_finding(finding))
    return all(each.level != "problem" for each in findings)


def _print_next_steps(settings: Settings, *, is_running: bool) -> None:
    url = settings.dashboard_url or dashboard_url_from_bind(settings)
    with open_cli_connection(settings, "dashboard") as conn:
        login = read_single_login(conn, schema_of(conn))
        role = roles_of(conn).producer
        db = Session(conn, settings, "dashboard")
        is_first_login = first_access.add_admin_if_first_user(db)
        how = (
            f"sudo fencepost user link {first_access.ADMIN_USERNAME if is_first_login else 'NAME'}"
        )
        if is_first_login and sys.stdout.isatty():
            how = f"{url}/login/{first_access.issue_admin_link(db)}"
    rights = f"the login {login}" if login else f"a right: GRANT {role} TO its_login"
    schema = f"  FENCEPOST_SCHEMA={settings.schema}\n" if settings.schema else ""
    keys = host.path_of("keys")
    state = "running" if is_running else "installed, but all of its services are disabled"
    click.echo(
        f"\nFencepost is {state}. To publish, your application needs:\n"
        f"  {rights}\n"
        f"{schema}"
        f"  FENCEPOST_KEYS, from {keys}, if it publishes from Python\n"
        f"\nBack up  {host.path_of()}, with its keys and settings, apart from the database\n"
        f"Watch    {url}/statusz, with an uptime checker\n"
        f"Log in   {how}"
    )

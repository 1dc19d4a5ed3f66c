"""``fencepost environment``: say whether a database is the original or a copy."""

import click

from fencepost.cli.root import GroupWithExamples
from fencepost.cli.session import open_session
from fencepost.cli.terminal import (
    json_option,
    print_json,
    print_name_value_lines,
    print_to_stderr,
    require_typed_confirmation,
)
from fencepost.operations.environments import confirm_environment, detach_copy, read_environments
from fencepost.store.installation import environment
from fencepost.store.installation.environment import AcceptedEnvironments, format_environment_names

_skip_confirmation_option = click.option("--yes", is_flag=True, help="Do not ask for confirmation.")


@click.group("environment", cls=GroupWithExamples, examples=("fencepost environment show",))
def environment_command() -> None:
    """Say whether this database is the original or a copy.

    A database that was restored from a dump sends no request and no mail. Nor do workers whose
    FENCEPOST_ENVIRONMENT is not the database's. Run confirm or detach then, with the workers' name
    set and the login that migrates.
    """


@environment_command.command("show", examples=("fencepost environment show",))
@json_option
def show(*, as_json: bool) -> None:
    """Show whom the database belongs to, and what it would send."""
    with open_session() as db:
        environments = read_environments(db)
        outbound = environment.count_subscriptions_and_unsent(db.conn)
    if as_json:
        facts = {
            "names": environments.names,
            "restored": environments.is_restored,
            "may_send": environments.is_accepted,
        }
        print_json(facts | outbound._asdict())
        return
    print_name_value_lines(
        {
            "database of": format_environment_names(*environments.names)
            or "the first worker's environment",
            "this shell": format_environment_names(environments.name),
            "restored": environments.is_restored,
            "may send": environments.is_accepted,
            "subscriptions": outbound.subscriptions,
            "waiting events": outbound.events,
            "waiting deliveries": outbound.deliveries,
            "waiting e-mails": outbound.mails,
        }
    )


@environment_command.command(
    "confirm",
    examples=(
        "FENCEPOST_ENVIRONMENT=production-eu fencepost environment confirm",
        "FENCEPOST_ENVIRONMENT=production fencepost environment confirm --only",
    ),
)
@click.option("--only", is_flag=True, help="Forget all other names, whose workers then hold back.")
@_skip_confirmation_option
def confirm_command(*, only: bool, yes: bool) -> None:
    """Declare this the same installation, so that workers of this name send to its customers."""

    def confirm(before: AcceptedEnvironments) -> None:
        info = db.conn.info
        owner = format_environment_names(*before.names or [""])
        print_to_stderr(f"The database {info.dbname} at {info.host} belongs to {owner}.")
        print_to_stderr(str(environment.count_subscriptions_and_unsent(db.conn)))
        require_typed_confirmation("send from it to the real endpoints", "send", yes=yes)

    with open_session(role="owner") as db:
        after = confirm_environment(db, is_only=only, confirm=confirm, say=print_to_stderr)
    click.echo(f"This database belongs to {format_environment_names(*after.names)}.")


@environment_command.command(
    "detach", examples=("FENCEPOST_ENVIRONMENT=staging fencepost environment detach --yes",)
)
@click.option("--force", is_flag=True, help="Go on although the database already has this name.")
@_skip_confirmation_option
def detach(*, force: bool, yes: bool) -> None:
    """Make a copy safe, and give it this name.

    Removes every subscription, signing secret, source, tenant's contact and queued e-mail, for
    good. The history, tenants, event types, users and tokens stay. It needs none of the original's
    keys.
    """

    def confirm(_: AcceptedEnvironments) -> None:
        info = db.conn.info
        print_to_stderr(f"The database {info.dbname} at {info.host} is taken for a copy.")
        print_to_stderr(str(environment.count_subscriptions_and_unsent(db.conn)))
        action = "remove its subscriptions and send none of that"
        require_typed_confirmation(action, "detach", yes=yes)

    with open_session(role="owner") as db:
        has_changed = detach_copy(db, is_forced=force, confirm=confirm, say=print_to_stderr)
    name = format_environment_names(db.settings.environment)
    if has_changed:
        click.echo(f"This copy now belongs to {name}, and has no subscriptions.")
    else:
        click.echo(f"This copy already belongs to {name}.")

"""``fencepost environment``: say whether a database is the original or a copy.

These commands act only on the configured database, never on other nodes: a copy of a fleet's node
still has the addresses of the real ones.
"""

from __future__ import annotations

import click

from fencepost.cli.root import GroupWithExamples
from fencepost.cli.session import Session, audit_actor_name, open_session
from fencepost.cli.terminal import (
    json_option,
    print_json,
    print_name_value_lines,
    print_to_stderr,
    require_typed_confirmation,
)
from fencepost.errors import ConflictError, SchemaError, SettingsError
from fencepost.store.fleet.membership import revert_to_single_database
from fencepost.store.history.audit import write_audit_entry
from fencepost.store.installation import ddl, environment
from fencepost.store.installation.environment import AcceptedEnvironments, format_environment_names
from fencepost.store.schema import check_schema_compatible

_skip_confirmation_option = click.option("--yes", is_flag=True, help="Do not ask for confirmation.")


@click.group("environment", cls=GroupWithExamples, examples=("fencepost environment show",))
def environment_command() -> None:
    """Say whether this database is the original or a copy.

    The database remembers its FENCEPOST_ENVIRONMENT. Workers of another name send no request and no
    mail until you run confirm or detach, with their name set and the login that migrates.
    """


@environment_command.command("show", examples=("fencepost environment show",))
@json_option
def show(*, as_json: bool) -> None:
    """Show whom the database belongs to, and what it would send."""
    with open_session() as db:
        environments = _read_accepted_environments(db)
        outbound = environment.count_subscriptions_and_unsent(db.conn)
    if as_json:
        print_json(
            {
                "names": environments.names,
                "may_send": environments.is_accepted,
                **outbound._asdict(),
            }
        )
        return
    print_name_value_lines(
        {
            "database of": format_environment_names(*environments.names)
            or "the first worker's environment",
            "this shell": format_environment_names(environments.name),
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
    with open_session(role="owner") as db:
        environments = _read_accepted_environments(db)
        if not environments.is_accepted:
            print_to_stderr(
                f"This database belongs to {format_environment_names(*environments.names)}."
            )
            print_to_stderr(str(environment.count_subscriptions_and_unsent(db.conn)))
            require_typed_confirmation("send from it to the real endpoints", "send", yes=yes)
        with db.transaction() as conn:
            environment.accept_environment(conn, environments.name, is_only=only)
            _audit_environment_change(db, "confirm", environments)
        click.echo(
            "This database belongs to"
            f" {format_environment_names(*_read_accepted_environments(db).names)}."
        )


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
    with open_session(role="owner") as db:
        environments = _read_accepted_environments(db)
        if environments.is_detached and environments.name in environments.names and not force:
            click.echo(
                f"This copy already belongs to {format_environment_names(environments.name)}."
            )
            return
        _require_cloned_database(db, environments, is_forced=force)
        print_to_stderr(
            f"The database {db.conn.info.dbname} at {db.conn.info.host} is taken for a copy."
        )
        print_to_stderr(str(environment.count_subscriptions_and_unsent(db.conn)))
        require_typed_confirmation(
            "remove its subscriptions and send none of that", "detach", yes=yes
        )

        def detach_cloned_database() -> None:
            if db.fleet:
                revert_to_single_database(db.conn)
            environment.isolate_cloned_database(db.conn, environments.name)
            _audit_environment_change(db, "detach", environments)

        ddl.run_transaction_with_retries(db.conn, detach_cloned_database)
    click.echo(
        f"This copy now belongs to {format_environment_names(environments.name)}, and has no"
        " subscriptions."
    )


def _read_accepted_environments(db: Session) -> AcceptedEnvironments:
    check_schema_compatible(db.conn)
    if (
        environments := environment.read_accepted_environments(db.conn, db.settings.environment)
    ) is None:
        raise SchemaError(environment.explain_environment_mismatch(db.settings.environment, ()))
    return environments


def _require_cloned_database(
    db: Session, environments: AcceptedEnvironments, *, is_forced: bool
) -> None:
    if not environments.name:
        raise SettingsError("give the copy a name, such as FENCEPOST_ENVIRONMENT=staging")
    if environments.name in environments.names and not is_forced:
        raise ConflictError(
            f"this database belongs to {format_environment_names(environments.name)}, so it may be"
            " the original; a copy needs another FENCEPOST_ENVIRONMENT, or --force"
        )
    if environments.is_sending:
        raise ConflictError(
            f"workers of {format_environment_names(*environments.names)} run on this very"
            " database, so it is not a copy; check FENCEPOST_DATABASE_URL. A heartbeat counts for"
            " 30 seconds"
        )
    if db.fleet and not db.fleet.connected_node.is_owner:
        raise ConflictError(
            f"this is a copy of node {db.fleet.connected_node.name}, which would follow the real"
            f" owner; copy node {db.fleet.owner.name} instead"
        )


def _audit_environment_change(db: Session, action: str, environments: AcceptedEnvironments) -> None:
    write_audit_entry(
        db.conn,
        actor=audit_actor_name(),
        action=f"environment.{action}",
        target=environments.name or "-",
        params={"before": list(environments.names)},
    )

"""``fencepost uninstall``: remove Fencepost from the database."""

from collections.abc import Sequence
from typing import Any

import click
from psycopg import Connection

from fencepost.cli.root import CommandWithExamples
from fencepost.cli.session import require_embedded_db_exists
from fencepost.cli.terminal import require_typed_confirmation
from fencepost.local.postgres import ensure_database_running
from fencepost.operations.connections import open_cli_connection
from fencepost.operations.uninstall import drop_installation, list_objects_to_drop
from fencepost.settings import Settings
from fencepost.store.connections import schema_of, views_of
from fencepost.store.installation import uninstall
from fencepost.store.installation.objects import SchemaObject
from fencepost.text import escape_to_one_line, requote


@click.command(
    "uninstall",
    cls=CommandWithExamples,
    examples=("fencepost uninstall --dry-run", "fencepost uninstall"),
)
@click.option("--dry-run", is_flag=True, help="Name every object, and drop nothing.")
@click.option(
    "--force",
    is_flag=True,
    help="Go on although events or refused rows wait, or your functions publish.",
)
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
def uninstall_command(*, dry_run: bool, force: bool, yes: bool) -> None:
    """Remove Fencepost from the database.

    Drops its tables, views and functions with all events and subscriptions, its schemas if they are
    empty then, and its roles unless another installation uses them. It drops nothing if a view or a
    foreign key of yours depends on them.

    Stop publishing and stop the services first, and use the login that migrates.
    """
    loaded = Settings.load(program="migrate")
    require_embedded_db_exists(loaded)
    with ensure_database_running(loaded) as settings:
        with open_cli_connection(settings, "owner") as conn:
            schema = schema_of(conn)
            objects = list_objects_to_drop(conn, schema)
            _print_objects_to_drop(conn, schema, objects, with_names=dry_run)
            if dry_run:
                return
            if not force:
                uninstall.require_installation_unused(conn, schema)
            name = escape_to_one_line(conn.info.dbname)
        require_typed_confirmation("drop all of this", name, yes=yes)
        notes = drop_installation(settings, schema, is_forced=force)
    click.echo("\n".join([f"Fencepost is removed from the database {name}.", *notes]))


def _print_objects_to_drop(
    conn: Connection[Any], schema: str, objects: Sequence[SchemaObject], *, with_names: bool
) -> None:
    database = escape_to_one_line(conn.info.dbname)
    click.echo(f"In the schema {schema} of the database {database}, this drops:")
    for kind in uninstall.OBJECT_KIND_DROP_ORDER:
        addresses = [each.address for each in objects if each.kind == kind]
        plural = "" if len(addresses) == 1 else "s"
        click.echo(f"  {len(addresses)} {kind.lower()}{plural}")
        if with_names:
            click.echo("\n".join(f"    {requote(address)}" for address in addresses))
    for name in sorted({schema, views_of(schema)} - {"public"}):
        click.echo(f"  the schema {name}, if it is empty then")
    if objects[0].has_roles:
        click.echo(f"  the roles {', '.join(objects[0].roles.all)}, if nothing else uses them")
    contents = uninstall.count_unsent_and_workers(conn)
    click.echo(
        f"Waiting events: {contents.waiting_events:,}, waiting deliveries:"
        f" {contents.waiting_deliveries:,}, dead letters: {contents.dead_letters:,}, running"
        f" workers: {contents.workers:,}."
    )
    if contents.refused_rows:
        click.echo(f"Refused rows: {contents.refused_rows:,}.")
    for name, is_erasing in uninstall.list_sources(conn):
        click.echo(f"Rows will pile up in source {name}, unless another installation relays it.")
        if is_erasing:
            click.echo("  It may still have rows of removed tenants or erased events.")

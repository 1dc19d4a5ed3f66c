"""``fencepost hold``: stop the sending of some event types, or of all, and release it."""

from uuid import UUID

import click

from fencepost import operations as ops
from fencepost.cli.root import EXIT_CODE_FAILURE, GroupWithExamples
from fencepost.cli.session import Session, open_session
from fencepost.cli.terminal import (
    format_one_line_value,
    json_option,
    print_json,
    print_table,
    print_to_stderr,
)
from fencepost.deliveries.holds import Hold
from fencepost.errors import NotFoundError
from fencepost.shapes import convert


@click.group("hold", cls=GroupWithExamples)
def hold_command() -> None:
    """Stop sending some event types, or all, and release them.

    Publishing goes on. To drop wrong events before the release, use `fencepost dlq discard
    --unsent`.
    """


@hold_command.command(
    "start",
    examples=(
        "fencepost hold start --reason 'bad deploy'",
        "fencepost hold start --event-type 'invoice.*' --reason 'wrong totals'",
    ),
)
@click.option(
    "--event-type", "types", multiple=True, metavar="GLOB", help="Hold only this type. Repeatable."
)
@click.option("--reason", required=True, metavar="TEXT", help="Shown on every operator's page.")
@json_option
def start(*, types: tuple[str, ...], reason: str, as_json: bool) -> None:
    """Hold sending.

    Exits with 1 if a worker may still begin attempts. The hold stands even then, and the same
    command checks it again.
    """
    with open_session() as db:
        effect = ops.holds.start_hold(db, types or None, reason)
    if as_json:
        print_json(convert.started_hold_json(effect))
    else:
        click.echo(f"Sending of {effect.hold.subject} is on hold: {effect.hold.id}")
        click.echo(f"Requests still in flight: {effect.in_flight:,}")
    for warning in effect.warnings:
        print_to_stderr(format_one_line_value(warning))
    if not effect.in_force:
        raise click.exceptions.Exit(EXIT_CODE_FAILURE)


@hold_command.command("list", examples=("fencepost hold list",))
@json_option
def list_(*, as_json: bool) -> None:
    """List the standing holds, and what waits for each of them alone."""
    with open_session() as db:
        holds = ops.holds.list_standing_holds(db)
        if as_json:
            print_json(convert.holds_json(holds))
        elif holds:
            columns = ("id", "event types", "waiting", "since", "by", "reason")
            print_table(columns, [_table_row(db, hold) for hold in holds])
        else:
            click.echo("Nothing is on hold.")
        for gap in ops.holds.list_discard_gaps(db):
            print_to_stderr(str(gap))


def _table_row(db: Session, hold: Hold) -> tuple[object, ...]:
    waiting = str(ops.holds.count_on_hold(db, hold))
    return hold.id, hold.subject, waiting, hold.started_at, hold.started_by, hold.reason


@hold_command.command("release", examples=("fencepost hold release",))
@click.argument("hold_id", metavar="[ID]", type=click.UUID, required=False)
@click.option("--force", is_flag=True, help="Even if a discard of its events is incomplete.")
@json_option
def release(*, hold_id: UUID | None, force: bool, as_json: bool) -> None:
    """Release a hold, and send what waited for it. ID is needed if several stand."""
    with open_session() as db:
        hold = ops.holds.get_hold(db, hold_id) if hold_id else _only_hold(db)
        waiting = ops.holds.count_on_hold(db, hold)
        released = ops.holds.release_hold(db, hold.id, force=force)
        others = ops.holds.list_standing_holds(db)
    if as_json:
        print_json(convert.hold_json(released))
    elif hold.released_at:
        click.echo("This hold was already released.")
    else:
        released_text = f"Released {hold.subject}: {waiting.freed} can go."
        click.echo(f"{released_text} {waiting.paused_in_words}".rstrip())
    for other in others:
        print_to_stderr(f"Sending of {other.subject} is still on hold: {other.id}")


def _only_hold(db: Session) -> Hold:
    holds = ops.holds.list_standing_holds(db)
    if not holds:
        raise NotFoundError("Nothing is on hold.")
    if len(holds) > 1:
        raise click.UsageError(f"{len(holds)} holds stand; name one from: fencepost hold list")
    return holds[0]

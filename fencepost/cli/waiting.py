"""The ``--waiting`` option of ``resume``: send or discard the deliveries held during a pause."""

from __future__ import annotations

import sys

import click

from fencepost import operations as ops
from fencepost.cli.session import Session
from fencepost.cli.terminal import print_to_stderr
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.store.lists import read_database_time

_SEND_OR_DISCARD_OPTION_TYPE = click.Choice(["send", "discard"])

send_or_discard_option = click.option(
    "--waiting",
    type=_SEND_OR_DISCARD_OPTION_TYPE,
    help="What to do with the events that have waited. A terminal asks; otherwise they are sent.",
)


def ask_to_discard_backlog(db: Session, scope: DeliveryFilter, choice: str | None) -> bool:
    """Print a summary of the held deliveries, and return whether the user wants them discarded."""
    waiting = ops.pauses.count_waiting_deliveries(db, scope)
    if not waiting.number:
        return False
    print_to_stderr(waiting.in_words(read_database_time(db.conn)))
    if choice is None and sys.stdin.isatty():
        choice = click.prompt(
            "Send or discard", type=_SEND_OR_DISCARD_OPTION_TYPE, default="send", err=True
        )
    return choice == "discard"


def print_resumed_message(name: str, *, has_discarded: bool) -> None:
    """Print that a subscription or tenant is active again, and if its backlog was discarded."""
    if has_discarded:
        print_to_stderr("What had waited is discarded.")
    click.echo(f"{name} is active.")

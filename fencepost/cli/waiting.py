"""The ``--waiting`` option of ``resume``: send or discard the deliveries held during a pause."""

import sys
from collections.abc import Callable
from datetime import datetime

import click

from fencepost import operations as ops
from fencepost.cli.session import Session
from fencepost.cli.terminal import print_to_stderr
from fencepost.health.account import Account
from fencepost.store.rows import read_database_time

_SEND_OR_DISCARD_OPTION_TYPE = click.Choice(["send", "discard"])

send_or_discard_option = click.option(
    "--waiting",
    type=_SEND_OR_DISCARD_OPTION_TYPE,
    help="What to do with the events that have waited. A terminal asks; otherwise they are sent.",
)


def ask_to_discard_backlog(
    db: Session, count_until: Callable[[datetime], Account], choice: str | None
) -> ops.accounts.Shown | None:
    """Print how many deliveries are held, and return those that the user wants discarded."""
    now = read_database_time(db.conn)
    account = count_until(now)
    if account.paused or account.is_fan_out_behind:
        print_to_stderr(account.paused_in_words(now))
    if not account.paused:
        return None
    if choice is None and sys.stdin.isatty():
        choice = click.prompt(
            "Send or discard", type=_SEND_OR_DISCARD_OPTION_TYPE, default="send", err=True
        )
    return ops.accounts.Shown(account.paused, now) if choice == "discard" else None


def print_resumed_message(name: str, *, has_discarded: bool) -> None:
    """Print that a subscription or tenant is active again, and if its backlog was discarded."""
    if has_discarded:
        print_to_stderr("What had waited is discarded.")
    click.echo(f"{name} is active.")

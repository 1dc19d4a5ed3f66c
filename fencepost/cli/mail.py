"""``fencepost mail``: send a test e-mail through a worker and its mail server."""

import threading
import time
from typing import Final

import click

from fencepost import operations as ops
from fencepost.cli.root import GroupWithExamples
from fencepost.cli.session import open_session
from fencepost.health.messages import NOT_CONFIRMED_YET_MESSAGE, NOT_SENT_YET_MESSAGE

_STATUS_POLL_INTERVAL_SECONDS: Final = 0.2


@click.group("mail", cls=GroupWithExamples)
def mail_command() -> None:
    """Test the workers' mail server."""


@mail_command.command("test", examples=("fencepost mail test ops@example.com",))
@click.argument("address")
@click.option(
    "--wait",
    type=click.FloatRange(1, 240),
    default=60,
    metavar="SECONDS",
    help="How long to wait for a worker.",
)
def test(address: str, wait: float) -> None:
    """Have a worker send a test message, and print what the mail server said.

    Exits with 1 unless the server has taken it. If it has, the messages that were waiting for
    another try are sent within five minutes.
    """
    deadline = time.monotonic() + wait
    with open_session() as db:
        message = ops.mail.queue_test_mail(db, address)
        while message.state == "waiting" and time.monotonic() < deadline:
            threading.Event().wait(_STATUS_POLL_INTERVAL_SECONDS)
            message = ops.mail.read_test_mail_status(db, message.id)
    if message.state != "sent":
        not_yet = NOT_CONFIRMED_YET_MESSAGE if message.attempts else NOT_SENT_YET_MESSAGE
        raise click.ClickException(message.last_error or not_yet)
    click.echo(f"The mail server has taken the message to {message.recipient}.")

"""``fencepost event``: look at events."""

from __future__ import annotations

import codecs
import os
import sys
from contextlib import suppress
from pathlib import Path
from uuid import UUID

import click

from fencepost import events
from fencepost.cli.root import Command, Group
from fencepost.cli.session import actor, session
from fencepost.cli.terminal import confirm, json_option, print_facts, print_json, print_table
from fencepost.events import trace_id
from fencepost.objects import event_json
from fencepost.publish import NewEvent, Producer, publish_sealed_many
from fencepost.store.deliveries import list_of_event
from fencepost.store.events import erase_event, get_event
from fencepost.store.subscriptions import get_subscription


@click.group("event", cls=Group)
def event_command() -> None:
    """Look at an event and what became of it; erase what was in it."""


@event_command.command(
    "show", examples=("fencepost event show 01940c4e-6a53-7c1b-b3c8-0a4d1c2b3e4f",)
)
@click.argument("event_id", metavar="ID", type=click.UUID)
@json_option
def show(event_id: UUID, *, as_json: bool) -> None:
    """Show an event, without its payload, and its deliveries."""
    with session(is_snapshot=True) as at:
        found = get_event(at.conn, event_id)
        deliveries = list_of_event(at.conn, event_id)
        names = {
            one.subscription_id: get_subscription(
                at.conn, one.subscription_id, with_removed=True
            ).name
            for one in deliveries
        }
    if as_json:
        print_json(event_json(found, deliveries))
        return
    print_facts(
        {
            "event": found.id,
            "type": found.event_type,
            "content": f"{found.content_type}, {found.payload_bytes} bytes",
            "idempotency key": found.idempotency_key,
            "trace": found.traceparent and trace_id(found.traceparent),
            "published": found.created_at,
            "taken in by": found.node,
            "payload erased": found.erased_at,
        }
    )
    click.echo()
    if not found.is_fanned_out:
        click.echo("Not fanned out yet: a worker does that.")
    elif not deliveries:
        click.echo("No subscription listened to it.")
    else:
        print_table(
            ("delivery", "state", "attempts", "last answer", "subscription"),
            [
                (one.id, one.current_state, one.attempt_count, one.last_status or one.last_error,
                 names[one.subscription_id])
                for one in deliveries
            ],
        )  # fmt: skip


@event_command.command(
    "erase",
    examples=(
        "fencepost event erase 01940c4e-6a53-7c1b-b3c8-0a4d1c2b3e4f --reason 'asked to by dana'",
    ),
)
@click.argument("event_id", metavar="ID", type=click.UUID)
@click.option("--reason", metavar="TEXT", help="Why; shown in the log of actions.")
@click.option("--yes", is_flag=True, help="Do not ask.")
@json_option
def erase(event_id: UUID, reason: str | None, *, yes: bool, as_json: bool) -> None:
    """Delete an event's payload, and what receivers answered to it, for good.

    Its deliveries and their timelines stay. What still waits to be sent ends in the DLQ, and
    nothing of it can be replayed.
    """
    confirm("erase its payload", str(event_id)[:8], yes=yes)
    with session() as at:
        found = erase_event(at.conn, event_id, actor=actor(), reason=reason)
        deliveries = list_of_event(at.conn, event_id)
    if as_json:
        print_json(event_json(found, deliveries))
    else:
        click.echo(f"The payload of {event_id} is erased.")


# ``fencepost publish``.


@click.command(
    "publish",
    cls=Command,
    examples=(
        "fencepost publish invoice.paid --data '{\"id\": 7}'",
        "fencepost publish invoice.paid --data @invoice.json --idempotency-key invoice-7",
        "gzip -c dump | fencepost publish dump.made --data - --content-type application/gzip",
    ),
)
@click.argument("event_type", metavar="TYPE")
@click.option(
    "--data",
    required=True,
    metavar="JSON|@FILE|-",
    help="The payload: as it stands, from a file, or from standard input; sent byte for byte.",
)
@click.option("--content-type", default=events.JSON, show_default=True, help="Of the payload.")
@click.option(
    "--idempotency-key",
    metavar="K",
    help="Publishing again under it gives the first event's id and publishes nothing.",
)
@json_option
def publish_command(
    event_type: str, data: str, content_type: str, idempotency_key: str | None, *, as_json: bool
) -> None:
    """Publish an event of TYPE, such as invoice.paid, and print its id.

    A worker sends it to every subscription that listens to TYPE.
    """
    payload = _read_json(data) if events.is_json(content_type) else _read(data)
    event = NewEvent(event_type, payload, content_type, idempotency_key)
    if data != "-" and os.path.isfile(data) and not events.looks_like_json(payload):  # noqa: PTH113  # Path raises for long text
        advice = f"to send the file, write --data @{data}"
        if events.is_json(content_type):
            raise click.BadParameter(f"this is a file's name; {advice}", param_hint="--data")
        click.echo(f"Warning: the payload is the name of a file; {advice}", err=True)
    with session(require=("keys",), role="producer") as at:
        (published,) = publish_sealed_many(at.conn, [event], producer=Producer.of(at.settings))
    if as_json:
        print_json({"id": str(published.id), "duplicate": published.duplicate})
    else:
        click.echo(published.id)


def _read_json(data: str) -> bytes:
    """Read JSON as UTF-8 without a byte order mark, however Windows saved it."""
    payload = _read(data)
    if payload.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        with suppress(UnicodeDecodeError):  # publishing then says that it is not UTF-8
            return payload.decode("utf-16").encode()
    return payload.removeprefix(codecs.BOM_UTF8)


def _read(data: str) -> bytes:
    if data == "-":
        return sys.stdin.buffer.read()
    if data.startswith("@"):
        try:
            return Path(data[1:]).read_bytes()
        except OSError as error:
            raise click.BadParameter(
                f"cannot read {data[1:]}: {error.strerror}", param_hint="--data"
            ) from None
    return os.fsencode(data)  # the very bytes of the command line

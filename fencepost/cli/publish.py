"""``fencepost publish``: publish an event, or a batch of them."""

import codecs
import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Final

import click

from fencepost import events
from fencepost import operations as ops
from fencepost.cli.root import CommandWithExamples
from fencepost.cli.session import open_session
from fencepost.cli.terminal import (
    json_option,
    print_json,
    print_tenant_warnings,
    print_to_stderr,
    tenant_option,
)
from fencepost.errors import (
    InvalidInputError,
)
from fencepost.files import FileTooLargeError, read_all_within_limit
from fencepost.ndjson import EventRoutingAndRefs, parse_event_lines, parse_routing_and_refs
from fencepost.producer import NewEvent
from fencepost.settings import Settings
from fencepost.text import quote_for_shell

_MAX_NDJSON_LINES: Final = 100_000


@click.command(
    "publish",
    cls=CommandWithExamples,
    examples=(
        "fencepost publish invoice.paid --data '{\"id\": 7}'",
        "fencepost publish invoice.paid --data @invoice.json --idempotency-key invoice-7",
        "fencepost publish invoice.paid --data @invoice.json --tenant acme --ref order:4711",
        "gzip -c dump | fencepost publish dump.made --data - --content-type application/gzip",
        "fencepost publish --ndjson events.ndjson",
    ),
)
@click.argument("event_type", metavar="[TYPE]", required=False)
@click.option(
    "--data",
    metavar="JSON|@FILE|-",
    help="The payload: inline, from a file, or from standard input. Sent byte for byte.",
)
@click.option(
    "--ndjson",
    type=click.File("rb"),
    help="Instead of TYPE and --data: a file, or -, with an event a line, as the API takes it.",
)
@click.option("--content-type", default=events.JSON_CONTENT_TYPE, help="Payload media type.")
@click.option(
    "--idempotency-key",
    metavar="KEY",
    help="Deduplicate: publishing again with this key only prints the original event's id.",
)
@tenant_option("The customer whose subscriptions get the event.")
@click.option(
    "--ref", multiple=True, metavar="NAME:VALUE", help="A reference to find it by. Repeatable."
)
@click.option(
    "--subscription", metavar="ID", help="Send to this subscription only, whatever its event types."
)
@json_option
def publish_command(
    event_type: str | None,
    data: str | None,
    content_type: str,
    idempotency_key: str | None,
    *,
    ndjson: BinaryIO | None,
    tenant: str | None,
    ref: tuple[str, ...],
    subscription: str | None,
    as_json: bool,
) -> None:
    """Publish an event and print its id.

    TYPE is the event type, such as invoice.paid. Workers send the event to every subscription that
    matches its type and tenant. With --ndjson, all events are published or none.
    """
    refs = events.parse_refs(ref)
    if ndjson is not None:
        if event_type or data or idempotency_key or content_type != events.JSON_CONTENT_TYPE:
            raise click.UsageError(
                "with --ndjson, each line has its own event_type, payload and idempotency_key"
            )
        _publish_ndjson_batch(
            ndjson, parse_routing_and_refs(tenant, refs, subscription), as_json=as_json
        )
        return
    if event_type is None or data is None:
        raise click.UsageError("give TYPE and --data, or --ndjson")
    with open_session(require=("keys",), role="producer") as db:
        payload = _payload_from_data_option(data, content_type, db.settings.max_payload_bytes)
        event = NewEvent(
            event_type, payload, content_type, idempotency_key, tenant, refs, subscription
        )
        published = ops.publishing.publish_event(db, event)
    if as_json:
        print_json({"id": str(published.id), "duplicate": published.duplicate})
    else:
        click.echo(published.id)


def _publish_ndjson_batch(file: BinaryIO, envelope: EventRoutingAndRefs, *, as_json: bool) -> None:
    limits = Settings.load(program="command")
    try:
        body = _to_utf8_without_bom(read_all_within_limit(file, limits.max_batch_bytes))
    except FileTooLargeError as error:
        message = f"{error}; split it, or raise FENCEPOST_MAX_BATCH_BYTES"
        raise click.BadParameter(message, param_hint="--ndjson") from None
    entries = parse_event_lines(body, limits.max_payload_bytes, _MAX_NDJSON_LINES)
    if not entries:
        raise click.BadParameter("it is empty; write one event a line", param_hint="--ndjson")
    print_tenant_warnings(*(entry.address.tenant for entry in entries))
    with open_session(require=("keys",), role="producer") as db:
        try:
            published = ops.publishing.publish_batch(db, entries, envelope)
        except ops.publishing.RefusedLineError as refusal:
            if isinstance(refusal.error, InvalidInputError):
                raise InvalidInputError(refusal.error.field, str(refusal)) from None
            raise
    if as_json:
        print_json(
            {"events": [{"id": str(one.id), "duplicate": one.duplicate} for one in published]}
        )
    else:
        click.echo("\n".join(str(one.id) for one in published))


def _payload_from_data_option(data: str, content_type: str, limit: int) -> bytes:
    is_json = events.is_any_json_media_type(content_type)
    try:
        if is_json:
            # Read up to twice the limit: UTF-16 input can shrink by half when converted to UTF-8.
            payload = _to_utf8_without_bom(_read_data_option_bytes(data, 2 * limit + 2))
        else:
            payload = _read_data_option_bytes(data, limit)
    except FileTooLargeError:
        message = f"the payload is too large: the limit is {limit} bytes"
        raise events.PayloadTooLargeError("payload", message) from None
    if data != "-" and os.path.isfile(data) and not events.looks_like_json(payload):  # noqa: PTH113  # Path raises for long text
        advice = f"to send the file, write --data @{quote_for_shell(data)}"
        if is_json:
            raise click.BadParameter(f"this is a file's name; {advice}", param_hint="--data")
        print_to_stderr(f"Warning: the payload is the name of a file; {advice}")
    return payload


def _to_utf8_without_bom(payload: bytes) -> bytes:
    """Convert UTF-16 to UTF-8 and strip a byte order mark. Windows tools write both."""
    if payload.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        with suppress(UnicodeDecodeError):  # publishing will reject the undecodable payload
            return payload.decode("utf-16").encode()
    return payload.removeprefix(codecs.BOM_UTF8)


def _read_data_option_bytes(data: str, limit: int) -> bytes:
    if data == "-":
        return read_all_within_limit(sys.stdin.buffer, limit)
    if data.startswith("@"):
        try:
            with Path(data[1:]).open("rb") as file:
                return read_all_within_limit(file, limit)
        except OSError as error:
            raise click.BadParameter(
                f"cannot read {data[1:]}: {error.strerror}", param_hint="--data"
            ) from None
    return os.fsencode(data)  # recover the exact bytes of the command-line argument

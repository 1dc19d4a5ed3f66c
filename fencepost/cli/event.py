"""``fencepost publish`` and ``fencepost event``: publish, inspect and erase events."""

from __future__ import annotations

import codecs
import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Final
from uuid import UUID

import click

from fencepost import events
from fencepost import operations as ops
from fencepost.cli.filtering import subscription_names_by_id
from fencepost.cli.root import CommandWithExamples, GroupWithExamples
from fencepost.cli.session import Session, open_session
from fencepost.cli.terminal import (
    json_option,
    print_json,
    print_name_value_lines,
    print_table,
    print_to_stderr,
    require_typed_confirmation,
    tenant_option,
    yes_option,
)
from fencepost.errors import (
    InvalidInputError,
    KeyUnavailableError,
    SettingsError,
    UndecryptableError,
)
from fencepost.files import FileTooLargeError, read_all_within_limit
from fencepost.models import source_name_from_event_host
from fencepost.ndjson import EventRoutingAndRefs, parse_event_lines, parse_routing_and_refs
from fencepost.producer import NewEvent
from fencepost.settings import Settings
from fencepost.shapes.convert import event_json
from fencepost.store.history.deliveries import list_event_deliveries
from fencepost.store.history.events import (
    get_event,
    read_decrypted_refs,
    read_payload_check_failure,
)
from fencepost.store.sending.bodies import list_filter_rejections
from fencepost.text import quote_for_shell
from fencepost.traces import extract_trace_id

_MAX_NDJSON_LINES: Final = 100_000


@click.group("event", cls=GroupWithExamples)
def event_command() -> None:
    """Inspect events and erase their payloads."""


@event_command.command(
    "show", examples=("fencepost event show 01940c4e-6a53-7c1b-b3c8-0a4d1c2b3e4f",)
)
@click.argument("event_id", metavar="ID", type=click.UUID)
@json_option
def show(event_id: UUID, *, as_json: bool) -> None:
    """Show an event and its deliveries, without the payload."""
    with open_session() as db:
        ops.deliveries.switch_to_event_node(db, event_id)
        event = get_event(db.conn, event_id)
        deliveries = list_event_deliveries(db.conn, event_id)
        names = subscription_names_by_id(db, deliveries)
        refs = _read_refs_or_empty(db, event_id)
        finding = read_payload_check_failure(db.conn, event_id)
        filtered_out = list_filter_rejections(db.conn, event_id)
    if as_json:
        print_json(
            event_json(event, deliveries, refs=refs, schema_finding=finding, filtered=filtered_out)
        )
        return
    print_name_value_lines(
        {
            "event": event.id,
            "type": event.event_type,
            "tenant": event.tenant,
            "references": ", ".join(f"{name}:{value}" for name, value in refs.items()) or None,
            "content": f"{event.content_type}, {event.payload_bytes} bytes",
            "schema check": finding,
            "idempotency key": event.idempotency_key,
            "trace": event.traceparent and extract_trace_id(event.traceparent),
            "published": event.created_at,
            "received by": event.node,
            "payload erased": event.erased_at,
        }
    )
    click.echo()
    if not event.is_fanned_out:
        click.echo("Not fanned out yet: waiting for a worker.")
    elif not deliveries:
        click.echo("No subscription got it." if filtered_out else "No subscription matched it.")
    else:
        print_table(
            ("delivery", "state", "attempts", "last answer", "subscription"),
            [
                (row.id, row.current_state, row.attempt_count, row.last_status or row.last_error,
                 names[row.subscription_id])
                for row in deliveries
            ],
        )  # fmt: skip
    if filtered_out:
        click.echo()
        rows = [(each.name, each.condition) for each in filtered_out]
        print_table(("not sent to", "because this is false"), rows)


def _read_refs_or_empty(db: Session, event_id: UUID) -> dict[str, str]:
    try:
        return read_decrypted_refs(db.conn, db.keyring, event_id)
    except SettingsError:  # no keys are configured: show the event without its references
        return {}
    except (KeyUnavailableError, UndecryptableError) as error:
        print_to_stderr(f"Warning: its references cannot be read: {error}")
        return {}


@event_command.command(
    "erase",
    examples=("fencepost event erase 01940c4e-6a53-7c1b-b3c8-0a4d1c2b3e4f --reason GDPR",),
)
@click.argument("event_id", metavar="ID", type=click.UUID)
@click.option("--reason", metavar="TEXT", help="Reason to record in the audit log.")
@yes_option
@json_option
def erase(event_id: UUID, reason: str | None, *, yes: bool, as_json: bool) -> None:
    """Permanently delete an event's payload, references and stored responses.

    Deliveries and timelines are kept. Pending deliveries end up in the DLQ, and the event can no
    longer be replayed.
    """
    require_typed_confirmation("erase its payload", str(event_id)[:8], yes=yes)
    with open_session() as db:
        event = ops.payloads.erase_event(db, event_id, reason=reason)
        deliveries = list_event_deliveries(db.conn, event_id)
        finding = read_payload_check_failure(db.conn, event_id)
        filtered_out = list_filter_rejections(db.conn, event_id)
    if as_json:
        print_json(event_json(event, deliveries, schema_finding=finding, filtered=filtered_out))
    else:
        click.echo(f"The payload of {event_id} is erased.")
    if source := source_name_from_event_host(event.node):
        print_to_stderr(f"If source {source} has kept its row, the relay deletes that next.")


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

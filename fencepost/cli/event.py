"""``fencepost event``: inspect events and erase their payloads."""

from uuid import UUID

import click

from fencepost import operations as ops
from fencepost.cli.filtering import subscription_names_by_id
from fencepost.cli.root import GroupWithExamples
from fencepost.cli.session import Session, open_session
from fencepost.cli.terminal import (
    json_option,
    print_json,
    print_name_value_lines,
    print_table,
    print_to_stderr,
    require_typed_confirmation,
    yes_option,
)
from fencepost.errors import KeyUnavailableError, SettingsError, UndecryptableError
from fencepost.models import source_name_from_event_host
from fencepost.shapes.convert import event_json
from fencepost.store.configuration.tenant_names import read_tenant_name
from fencepost.store.history.deliveries import list_event_deliveries
from fencepost.store.history.events import read_decrypted_refs, read_payload_check_failure
from fencepost.store.sending.bodies import list_filter_rejections
from fencepost.traces import extract_trace_id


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
        event = ops.deliveries.get_event(db, event_id)
        deliveries = list_event_deliveries(db.conn, event_id)
        names = subscription_names_by_id(db, deliveries)
        refs = _read_refs_or_empty(db, event_id)
        finding = read_payload_check_failure(db.conn, event_id)
        filtered_out = list_filter_rejections(db.conn, event_id)
        tenant_name = read_tenant_name(db.conn, event.tenant)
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
            "tenant name": tenant_name,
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
    with open_session() as db:
        print_to_stderr(ops.losses.describe_erasure(db, event_id))
        require_typed_confirmation("erase its payload", str(event_id)[:8], yes=yes)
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

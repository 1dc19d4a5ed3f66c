"""``fencepost delivery`` and ``search``: find, inspect, replay and discard single deliveries."""

from collections import Counter
from typing import Any
from uuid import UUID

import click
from psycopg import Connection

from fencepost import operations as ops
from fencepost.cli.filtering import (
    build_filter,
    delivery_filter_options,
    pagination_options,
    print_deliveries,
)
from fencepost.cli.root import CommandWithExamples, GroupWithExamples
from fencepost.cli.session import Session, open_session
from fencepost.cli.terminal import (
    format_one_line_value,
    json_option,
    print_json,
    print_name_value_lines,
    print_table_with_tenant_column,
    print_to_stderr,
    tenant_option,
)
from fencepost.deliveries.explanation import format_trail
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.timeline import SegmentKind, Timeline
from fencepost.errors import ConflictError
from fencepost.models import Delivery
from fencepost.store.configuration.tenant_names import read_tenant_name, read_tenant_names
from fencepost.store.history.deliveries import MAX_SEARCH_HITS, SearchHit, list_event_deliveries
from fencepost.store.history.timelines import read_detailed_delivery
from fencepost.text import format_count_with_noun, format_duration

_REASON_OPTION = click.option("--reason", metavar="TEXT", help="Reason to record in the timeline.")
_DELIVERY_ID_ARGUMENT = click.argument("delivery_id", metavar="ID", type=click.UUID)


@click.command(
    "search",
    cls=CommandWithExamples,
    examples=("fencepost search order:4711", "fencepost search 4711 --tenant acme --json"),
)
@click.argument("text")
@tenant_option("Search only what belongs to this tenant.")
@json_option
def search_command(text: str, tenant: str | None, *, as_json: bool) -> None:
    """Search by reference, id, idempotency key or name.

    Also finds events that have no delivery. A reference must match in full.
    """
    with open_session(require=("keys",)) as db:
        hits = ops.deliveries.search(db, text, tenant=tenant).hits
        outcomes = [] if as_json else [_describe_outcome(db, hit) for hit in hits]
        tenant_names = read_tenant_names(db.conn, (hit.tenant for hit in hits))
        explanation = None if hits else ops.sources.explain_refused_event(db, text)
        if explanation:
            print_to_stderr(explanation)
    if len(hits) >= MAX_SEARCH_HITS:
        print_to_stderr(
            f"There may be more: search shows up to {MAX_SEARCH_HITS} of each kind."
            " `fencepost delivery list --search` pages through all matching deliveries."
        )
    if as_json:
        from fencepost import shapes
        from fencepost.shapes.convert import json_from_attributes

        print_json({"data": [json_from_attributes(shapes.SearchResult, hit) for hit in hits]})
        return
    rows = [
        (hit.kind, hit.id, hit.label, hit.at, outcome)
        for hit, outcome in zip(hits, outcomes, strict=True)
    ]
    print_table_with_tenant_column(
        ("kind", "id", "label", "created", "outcome"),
        rows,
        [hit.tenant for hit in hits],
        tenant_names,
    )


def _describe_outcome(db: Session, hit: SearchHit) -> str | None:
    """Count the deliveries of a hit by their state and last answer."""
    if hit.kind == "delivery":
        scope = DeliveryFilter(id=(UUID(hit.id),))
        deliveries = ops.deliveries.list_delivery_page(db, scope, limit=1).rows
    elif hit.kind == "event":
        deliveries = list_event_deliveries(db.conn, UUID(hit.id))
    else:
        return None
    counts = Counter(
        f"{'DISCARDED' if each.is_discarded else each.current_state}"
        f" {each.last_status or each.last_error or ''}".rstrip()
        for each in deliveries
    )
    parts = [text if len(deliveries) == 1 else f"{count} {text}" for text, count in counts.items()]
    return ", ".join(parts) or "no delivery"


@click.group("delivery", cls=GroupWithExamples)
def delivery_command() -> None:
    """Inspect, replay and discard deliveries.

    A delivery is one event on its way to one subscription. To act on many, see `fencepost dlq`.
    An ID may also be that of an event with exactly one delivery.
    """


@delivery_command.command(
    "list",
    examples=(
        "fencepost delivery list --subscription shop --state retried",
        "fencepost delivery list --tenant acme --search order:4711",
        "fencepost delivery list --event-type 'invoice.*' --from -1h --error timeout --json",
    ),
)
@delivery_filter_options
@pagination_options
@json_option
def list_(**options: object) -> None:
    """List deliveries, newest first."""
    with open_session() as db:
        print_deliveries(db, build_filter(db, options), options)


@delivery_command.command(
    "show", examples=("fencepost delivery show 01940c4e-6a53-7c1b-b3c8-0a4d1c2b3e4f",)
)
@_DELIVERY_ID_ARGUMENT
@json_option
def show(delivery_id: UUID, *, as_json: bool) -> None:
    """Show a delivery's state and timeline.

    ID is a delivery id, or the id of an event that has exactly one delivery.
    """
    with open_session() as db:
        id_ = _resolve_to_delivery_id(db.conn, delivery_id)
        with db.snapshot_transaction():
            details = read_detailed_delivery(db.conn, id_)
            tenant_name = read_tenant_name(db.conn, details.delivery.tenant)
    delivery = details.delivery
    timeline = details.timeline
    subscription = details.about.subscription
    if as_json:
        from fencepost.shapes.convert import delivery_json, timeline_json

        print_json(
            {**delivery_json(delivery), "timeline": timeline_json(timeline, details.explanation)}
        )
        return
    is_deferred = delivery.deferred_for or details.about.is_on_hold
    print_name_value_lines(
        {
            "delivery": delivery.id,
            "event": f"{delivery.event_id} ({delivery.event_type})",
            "tenant": delivery.tenant or None,
            "tenant name": tenant_name,
            "to": f"{subscription.name} ({subscription.endpoint_masked})",
            "state": _describe_state_and_attempts(delivery),
            "received": details.received_at,
            "next attempt": None if is_deferred else delivery.next_attempt_at,
            "why": details.explanation.state,
            "next": details.explanation.next,
        }
    )
    for cause in details.explanation.causes:
        click.echo(f"- {format_one_line_value(cause)}")
    click.echo()
    for line in format_trail(timeline.rows, timeline.fenced):
        click.echo(line)
    click.echo()
    click.echo(_format_time_breakdown(timeline))


def _resolve_to_delivery_id(conn: Connection[Any], id_: UUID) -> UUID:
    """Resolve an event id to its only delivery. Any other id is returned unchanged."""
    deliveries = list_event_deliveries(conn, id_)
    if len(deliveries) > 1:
        raise ConflictError(
            f"{id_} is an event with {len(deliveries)} deliveries; see: fencepost event show {id_}"
        )
    return deliveries[0].id if deliveries else id_


def _describe_state_and_attempts(delivery: Delivery) -> str:
    attempts = format_count_with_noun(delivery.attempt_count, "attempt")
    reason = f", {delivery.dead_reason}" if delivery.dead_reason else ""
    return f"{delivery.current_state} after {attempts}{reason}"


def _format_time_breakdown(timeline: Timeline) -> str:
    ms_by_kind: Counter[str] = Counter()
    for segment in timeline.segments:
        if segment.kind is not SegmentKind.FENCED:
            ms_by_kind[segment.kind.replace("_", " ")] += segment.duration_ms
    parts = [
        f"{kind} {format_duration(ms)} ({ms / timeline.total_ms:.0%})"
        for kind, ms in ms_by_kind.most_common()
        if ms
    ]
    return f"{format_duration(timeline.total_ms)} total: {', '.join(parts) or 'nothing'}"


@delivery_command.command(
    "replay",
    examples=("fencepost delivery replay 01940c4e-6a53-7c1b-b3c8-0a4d1c2b3e4f --reason fixed",),
)
@_DELIVERY_ID_ARGUMENT
@_REASON_OPTION
@json_option
def replay(delivery_id: UUID, reason: str | None, *, as_json: bool) -> None:
    """Send a delivery again.

    A scheduled retry becomes due now; a finished delivery starts over. The ids stay the same, so a
    receiver that deduplicates on webhook-id still processes the event only once.
    """
    with open_session() as db:
        delivery = ops.deliveries.replay_one_delivery(
            db, _resolve_to_delivery_id(db.conn, delivery_id), reason=reason
        )
        is_on_hold = read_detailed_delivery(db.conn, delivery.id, limit=1).about.is_on_hold
    outcome = "waits: its type is on hold" if is_on_hold else "is due now; a worker will send it"
    _print_replayed_or_discarded(delivery, outcome, as_json=as_json)


@delivery_command.command(
    "discard",
    examples=("fencepost delivery discard 01940c4e-6a53-7c1b-b3c8-0a4d1c2b3e4f --reason obsolete",),
)
@_DELIVERY_ID_ARGUMENT
@_REASON_OPTION
@json_option
def discard(delivery_id: UUID, reason: str | None, *, as_json: bool) -> None:
    """Stop trying to send a delivery.

    It is kept in the dead letter queue, and bulk replays skip it.
    """
    with open_session() as db:
        delivery = ops.deliveries.discard_one_delivery(
            db, _resolve_to_delivery_id(db.conn, delivery_id), reason=reason
        )
    _print_replayed_or_discarded(delivery, "is discarded; it stays in the DLQ", as_json=as_json)


def _print_replayed_or_discarded(delivery: Delivery, outcome_text: str, *, as_json: bool) -> None:
    if as_json:
        from fencepost.shapes.convert import delivery_json

        print_json(delivery_json(delivery))
    else:
        click.echo(f"{delivery.id} {outcome_text}.")

"""Returns new events as webhook requests, for ``fencepost listen`` to sign and forward.

Listeners poll, and a poll never waits, so they hold neither threads nor connections. All state is
in the cursor: any process can answer the next poll.
"""

from __future__ import annotations

import heapq
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import Any, Final, NamedTuple
from uuid import uuid4

import msgspec
from flask import g
from itsdangerous import BadData, URLSafeSerializer
from psycopg import Connection

from fencepost import events, shapes, traces
from fencepost.dashboard.access import cursors
from fencepost.dashboard.api.requests import accepts_json_body
from fencepost.dashboard.api.routes import blueprint
from fencepost.dashboard.auth import requires_role, resolve_acting_tenant
from fencepost.dashboard.db import fleet
from fencepost.dashboard.db.database import current_request_connection, request_transaction
from fencepost.dashboard.db.pools import current_node
from fencepost.dashboard.runtime import process_services
from fencepost.dashboard.ui.header_parts import read_placeholder_values
from fencepost.errors import (
    InvalidInputError,
    KeyUnavailableError,
    NotFoundError,
    OverloadedError,
    UndecryptableError,
)
from fencepost.expressions.sandbox import InputEvent, TransformedBody
from fencepost.expressions.source import any_expression_reads_refs
from fencepost.models import Subscription
from fencepost.shapes import convert
from fencepost.store.configuration.subscriptions import get_subscription_by_id_or_name
from fencepost.store.history import listen
from fencepost.store.history.audit import write_audit_entry
from fencepost.store.history.events import read_decrypted_payload, read_decrypted_refs
from fencepost.store.sending.bodies import ExpressionTrialResult, try_expressions_on_event
from fencepost.subscriptions import templates
from fencepost.subscriptions.options import SendingOptions
from fencepost.subscriptions.request import build_request_headers
from fencepost.subscriptions.spec import parse_subscription_tenant

MIN_SECONDS_BETWEEN_AUDITS: Final = 3600
_OWNER_NODE_CURSOR_KEY: Final = ""
# No more events are added to a poll's response once its payloads exceed this many bytes.
_MAX_POLL_RESPONSE_BYTES: Final = 4_000_000
# No more events are added to a poll's response once filters and transformations took this long.
_POLL_TRANSFORM_BUDGET_SECONDS: Final = 1.0


@dataclass(frozen=True, slots=True)
class ListenerCursor:
    """A listener's position on each node, and the subject and time of its last audit log entry.

    ``position`` is for a single database or a fleet's owner; ``others`` for the other nodes, by id.
    """

    position: listen.ListenPosition | None = None
    audited: str = ""
    audited_at: float = 0
    others: dict[str, listen.ListenPosition] = field(default_factory=dict)


class PolledEvent(NamedTuple):
    """An event with its payload, or the reason it has none. ``source`` identifies its node."""

    event: listen.CommittedEvent
    payload: bytes | str
    source: str
    refs: Mapping[str, str]


@blueprint.post("/listen/poll")
@requires_role("operator")
@accepts_json_body(shapes.ListenRequest)
def poll_events(body: dict[str, Any]) -> shapes.PollResult:
    """Get the events since the last poll, as the requests that a worker would make of them.

    The first poll has no cursor and returns no events. A cursor is valid for a day, and can be
    used again after a lost response. Real deliveries are not affected. This reveals payloads, so
    the audit log records the start, and then each hour in which events were read.
    """
    tenant = resolve_acting_tenant(parse_subscription_tenant(body.get("tenant")))
    types = body.get("event_types")
    cursor = _decode_cursor(body["cursor"]) if "cursor" in body else ListenerCursor()
    positions = dict(cursor.others)
    if cursor.position:
        positions[_OWNER_NODE_CURSOR_KEY] = cursor.position
    sub = None
    if "subscription" in body:
        sub = get_subscription_by_id_or_name(
            current_request_connection(), body["subscription"], tenant
        )
        tenant = sub.tenant

    def poll_current_node() -> tuple[str, listen.PolledEvents, list[PolledEvent]]:
        node = current_node()
        source = _OWNER_NODE_CURSOR_KEY if node is None or node.is_owner else node.id.hex
        with request_transaction() as conn:
            start = positions.get(source)
            poll = listen.read_new_events(conn, start, sub=sub, tenant=tenant, event_types=types)
            with_refs = sub is not None and any_expression_reads_refs(sub.filter, sub.transform)
            with_refs |= templates.needs_event_refs(_effective_header_templates(sub))
            return source, poll, _read_payloads(conn, poll, source, with_refs=with_refs)

    # Poll all nodes, because a tenant may move to any of them.
    polls = fleet.run_on_each_node(poll_current_node, fleet.fleet_nodes().nodes)
    merged = heapq.merge(*(some for *_, some in polls), key=lambda one: one.event.created_at)
    polled_events = list(islice(merged, listen.MAX_EVENTS_PER_POLL))
    target = str(sub.id) if sub else (tenant or "-")
    audit_subject = f"{g.actor.id} {target} {types}"
    audited_at = cursor.audited_at
    _, first_poll, _ = polls[0]
    now = first_poll.start.polled_at
    if cursor.audited != audit_subject or (
        polled_events and now - audited_at > MIN_SECONDS_BETWEEN_AUDITS
    ):
        audited_at = now
        params = {"event_types": types} if types else None
        with request_transaction() as conn:
            write_audit_entry(
                conn, actor=str(g.actor), action="listen.poll", target=target, params=params
            )
    requests = _filter_and_transform_events(polled_events, sub, tenant)
    counts = Counter(one.source for one in polled_events[: len(requests)])
    positions |= {source: poll.position_after_events(counts[source]) for source, poll, _ in polls}
    cursor = ListenerCursor(
        positions.pop(_OWNER_NODE_CURSOR_KEY, None), audit_subject, audited_at, positions
    )
    return {
        "data": requests,
        "cursor": _encode_cursor(cursor),
        "tenant": tenant,
        "subscription": convert.subscription_json(sub) if sub else None,
        "signature": {} if sub else _default_subscription_fields(),
    }


def _default_subscription_fields() -> dict[str, Any]:
    """Return the signature's fields, header templates and method that a new subscription gets."""
    conventions = process_services().settings.conventions
    fields = conventions.fill_signature_defaults({})
    if conventions.header_templates:
        fields["header_templates"] = conventions.header_templates
    if conventions.http_method != "POST":
        fields["http_method"] = conventions.http_method
    return fields


def _effective_header_templates(sub: Subscription | None) -> Sequence[str]:
    return (sub or process_services().settings.conventions).header_templates


def _cursor_signer() -> URLSafeSerializer:
    return URLSafeSerializer(process_services().secret, salt="listen")


def _encode_cursor(cursor: ListenerCursor) -> str:
    text = str(_cursor_signer().dumps(msgspec.to_builtins(cursor)))
    return (
        text if g.actor.tenant is None else cursors.encrypt_cursor(process_services().secret, text)
    )


def _decode_cursor(text: str) -> ListenerCursor:
    text = cursors.decrypt_cursor(process_services().secret, text)
    try:
        return msgspec.convert(_cursor_signer().loads(text), ListenerCursor, str_keys=True)
    except (BadData, msgspec.ValidationError):
        message = "The cursor is not from this installation; start without it."
        raise InvalidInputError("cursor", message) from None


def _read_payloads(
    conn: Connection[Any], poll: listen.PolledEvents, source: str, *, with_refs: bool
) -> list[PolledEvent]:
    """Load the events' payloads, up to the size limit. A reason replaces an unreadable payload."""
    polled_events: list[PolledEvent] = []
    size = 0
    keyring = process_services().keyring
    for event in poll.events:
        payload: bytes | str
        refs = {}
        try:
            payload = read_decrypted_payload(conn, keyring, event.id)
            refs = read_decrypted_refs(conn, keyring, event.id) if with_refs else {}
        except NotFoundError:
            payload = "its payload was erased"
        except UndecryptableError:
            payload = "its payload cannot be decrypted"
        except KeyUnavailableError as error:
            if polled_events:
                break  # return the events so far; the next poll reports the missing encryption key
            detail = "" if g.actor.tenant else f": {error}"
            raise KeyUnavailableError(f"The key of event {event.id} is missing{detail}") from error
        polled_events.append(PolledEvent(event, payload, source, refs))
        size += len(payload)
        if size > _MAX_POLL_RESPONSE_BYTES:
            break
    return polled_events


def _filter_and_transform_events(
    polled_events: Sequence[PolledEvent], sub: Subscription | None, tenant: str | None
) -> list[shapes.HeardEvent]:
    """Filter and transform events until the time limit. The rest are left to the next poll."""
    requests: list[shapes.HeardEvent] = []
    deadline = time.monotonic() + _POLL_TRANSFORM_BUDGET_SECONDS
    for event, payload, _, refs in polled_events:
        event_fields = event.id, event.event_type, event.created_at
        if isinstance(payload, str):
            trial = ExpressionTrialResult(*event_fields, "not_tried", payload)
            body = None
        else:
            if sub:
                trial = _filter_and_transform_event(event, payload, refs, sub)
            else:
                trial = ExpressionTrialResult(*event_fields, "sent")
            if trial.outcome == "not_tried":
                if requests:
                    break
                raise OverloadedError(f"Expressions cannot be evaluated now: {trial.message}")
            body = trial.body or TransformedBody(event.content_type, payload)
        body = body if trial.outcome == "sent" else None
        requests.append(
            convert.json_from_attributes(
                shapes.HeardEvent,
                trial,
                published_at=event.created_at,
                body=body and convert.transformed_body_json(body),
                headers=_first_attempt_headers(event, body, sub, tenant) if body else {},
                header_parts=_header_template_values(event, refs, sub, tenant),
            )
        )
        if time.monotonic() > deadline:
            break
    return requests


def _filter_and_transform_event(
    event: listen.CommittedEvent, payload: bytes, refs: Mapping[str, str], sub: Subscription
) -> ExpressionTrialResult:
    to_tenant = sub.tenant not in (None, events.TENANT_WILDCARD)
    type_ = process_services().settings.conventions.event_type_as_sent(
        event.event_type, to_tenant=to_tenant
    )
    input_event = InputEvent(event.id, type_, event.tenant, event.created_at, payload, refs)
    if event.is_for_one:
        sub = replace(sub, filter=None)
    trial = try_expressions_on_event(input_event, sub, owner=sub.tenant or str(sub.id))
    return replace(trial, event_type=event.event_type)


def _header_template_values(
    event: listen.CommittedEvent,
    refs: Mapping[str, str],
    sub: Subscription | None,
    tenant: str | None,
) -> dict[str, str]:
    to_tenant = tenant not in (None, events.TENANT_WILDCARD)
    return read_placeholder_values(
        _effective_header_templates(sub),
        event_id=event.id,
        sent_type=process_services().settings.conventions.event_type_as_sent(
            event.event_type, to_tenant=to_tenant
        ),
        tenant=event.tenant,
        refs=refs,
        delivery_id=uuid4(),
    )


def _first_attempt_headers(
    event: listen.CommittedEvent,
    body: TransformedBody,
    sub: Subscription | None,
    tenant: str | None,
) -> dict[str, str]:
    """Return the headers that a first attempt would have, with a made-up delivery id."""
    headers = build_request_headers(
        sub or SendingOptions(),
        process_services().settings.conventions,
        content_type=body.content_type,
        event_id=str(event.id),
        event_type=event.event_type,
        to_tenant=tenant not in (None, events.TENANT_WILDCARD),
        delivery_id=uuid4(),
        attempt=1,
        token=1,
        signed=None,
        tenant=event.tenant if tenant == events.TENANT_WILDCARD else None,
        trace=traces.parse(event.traceparent, event.tracestate),
    )
    return dict(headers)

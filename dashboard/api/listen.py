"""Returns new events as webhook requests, for ``fencepost listen`` to sign and forward.

Listeners poll, and a poll never waits, so they hold neither threads nor connections. All state is
in the cursor: any process can answer the next poll.
"""

from typing import Any

import msgspec
from flask import g
from itsdangerous import BadData, URLSafeSerializer

from fencepost import shapes
from fencepost.dashboard.access import cursors
from fencepost.dashboard.api.requests import accepts_json_body
from fencepost.dashboard.api.routes import blueprint
from fencepost.dashboard.auth import requires_role, resolve_acting_tenant
from fencepost.dashboard.context import ctx
from fencepost.dashboard.runtime import process_services
from fencepost.errors import InvalidInputError
from fencepost.operations.listening import Listener, ListenerCursor
from fencepost.shapes import convert
from fencepost.store.configuration.subscriptions import get_subscription_by_id_or_name
from fencepost.subscriptions.conventions import DEFAULT_CONVENTIONS
from fencepost.subscriptions.spec import parse_subscription_tenant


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
    cursor = _decode_cursor(body["cursor"]) if "cursor" in body else ListenerCursor()
    sub = None
    if "subscription" in body:
        sub = get_subscription_by_id_or_name(ctx.conn, body["subscription"], tenant)
        tenant = sub.tenant
    listener = Listener(ctx, g.actor.id, sub, tenant, body.get("event_types"))
    requests, cursor = listener.poll_events(cursor)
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
    if conventions.http_method != DEFAULT_CONVENTIONS.http_method:
        fields["http_method"] = conventions.http_method
    return fields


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
    except BadData, msgspec.ValidationError:
        message = "The cursor is not from this installation; start without it."
        raise InvalidInputError("cursor", message) from None

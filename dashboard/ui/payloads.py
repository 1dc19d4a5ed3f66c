"""A delivery's payload and transformed body, for those who may see them. Each view is audited."""

from contextlib import suppress
from functools import partial
from typing import Any, Final
from uuid import UUID

from flask import Response, make_response

from fencepost import operations as ops
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.database import current_request_connection
from fencepost.dashboard.runtime import is_portal_request
from fencepost.dashboard.ui.curl import manual_send_commands
from fencepost.dashboard.ui.exchange import (
    BodyDecodingHints,
    DisplayedBody,
    headers_for_manual_resend,
    prepare_body_for_display,
)
from fencepost.dashboard.ui.revealing import MAX_SHOWN_PAYLOAD_BYTES, payload_template_context
from fencepost.errors import ConflictError, NotFoundError
from fencepost.models import Event
from fencepost.store.history.events import get_event
from fencepost.store.history.timelines import DetailedDelivery
from fencepost.store.sending.bodies import read_expression_inputs

_EXTENSION_BY_MEDIA_TYPE: Final = {
    "application/json": "json",
    "text/plain": "txt",
    "application/xml": "xml",
}


def read_payload_context(details: DetailedDelivery, *, is_revealed: bool = False) -> dict[str, Any]:
    """Return what a delivery sends. A customer sees it at once, an operator if ``is_revealed``."""
    id_ = details.delivery.id
    conn = current_request_connection()
    event = get_event(conn, details.delivery.event_id)
    inputs = read_expression_inputs(conn, [id_]).values()
    is_transformed = any(each.sealed is not None for each in inputs)
    context: dict[str, Any] = {"event": event, "is_transformed": is_transformed}
    if not (is_revealed or is_portal_request()):
        return context
    context |= payload_template_context(
        event, lambda: ops.payloads.reveal_delivery_payload(ctx, id_).payload
    )
    if is_transformed:
        with suppress(ConflictError, NotFoundError):
            body = ops.payloads.reveal_transformed_body(ctx, id_)
            if is_revealed or len(body.data) <= MAX_SHOWN_PAYLOAD_BYTES:
                shown = prepare_body_for_display(body.data, BodyDecodingHints(body.content_type))
                command = partial(
                    _build_command, details, event, shown, body.content_type, f"body-{id_}"
                )
                context |= {"body": shown, "body_type": body.content_type, "command": command}
    elif content := context.get("content"):
        stem = f"event-{event.id}"
        context["command"] = partial(
            _build_command, details, event, content, event.content_type, stem
        )
    return context


def _build_command(
    details: DetailedDelivery,
    event: Event,
    content: DisplayedBody,
    content_type: str,
    stem: str,
    *,
    attempt: int,
) -> str:
    subscription = details.about.subscription
    return manual_send_commands(
        url=subscription.endpoint_masked,
        signature=subscription.signature_format,
        message_id=str(event.id),
        method=subscription.http_method,
        headers=headers_for_manual_resend(
            details.delivery, subscription, content_type, event.tenant, attempt
        ),
        body=content.text if content.can_paste_into_shell else None,
        file_name=_name_file(stem, content_type),
        has_certificate=subscription.certificate_expires_at is not None,
    )


def download_payload_or_body(delivery_id: UUID, *, is_body: bool) -> Response:
    """Return the payload, or the transformed body, as a file."""
    if is_body:
        body = ops.payloads.reveal_transformed_body(ctx, delivery_id)
        data = body.data
        name = _name_file(f"body-{delivery_id}", body.content_type)
    else:
        revealed = ops.payloads.reveal_delivery_payload(ctx, delivery_id)
        data = revealed.payload
        name = _name_file(f"event-{revealed.event.id}", revealed.event.content_type)
    response = make_response(data)
    response.headers["Content-Type"] = "application/octet-stream"
    response.headers["Content-Disposition"] = f'attachment; filename="{name}"'
    return response


def _name_file(stem: str, content_type: str) -> str:
    media_type = content_type.partition(";")[0].strip().lower()
    return f"{stem}.{_EXTENSION_BY_MEDIA_TYPE.get(media_type, 'bin')}"

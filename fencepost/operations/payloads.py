"""Decrypting payloads and transformed bodies for people, and erasing them. All is audited."""

from uuid import UUID

from fencepost.errors import (
    ConflictError,
    ForbiddenError,
    KeyUnavailableError,
    NotFoundError,
    UndecryptableError,
)
from fencepost.expressions.sandbox import TransformedBody
from fencepost.models import Event
from fencepost.operations.context import OperationContext
from fencepost.operations.deliveries import get_event
from fencepost.store.history import events
from fencepost.store.history.audit import write_audit_entry
from fencepost.store.history.deliveries import get_delivery
from fencepost.store.history.timelines import RevealedPayload, reveal_payload
from fencepost.store.sending import bodies


def reveal_delivery_payload(ctx: OperationContext, delivery_id: UUID) -> RevealedPayload:
    """Decrypt a delivery's payload. The access is audited even if decryption fails.

    Raises NotFoundError if the delivery or payload is gone, ConflictError if decryption fails.
    """
    with ctx.audited_transaction("payload.reveal", delivery_id) as (conn, actor):
        try:
            return reveal_payload(conn, ctx.keyring, delivery_id, actor=actor)
        except (KeyUnavailableError, UndecryptableError) as error:
            raise ConflictError(
                f"The payload cannot be decrypted: {explain_decryption_failure(ctx, error)}."
            ) from error


def reveal_event_payload(ctx: OperationContext, event_id: UUID) -> bytes:
    """Decrypt an event's payload, and audit the access. A token needs the scope ``deliveries``."""
    if ctx.caller.scopes is not None and "deliveries" not in ctx.caller.scopes:
        raise ForbiddenError("To reveal a payload, the token needs the scope deliveries too.")
    with ctx.audited_transaction("payload.reveal", event_id) as (conn, actor):
        try:
            payload = events.read_decrypted_payload(conn, ctx.keyring, event_id)
        except (KeyUnavailableError, UndecryptableError) as error:
            raise ConflictError(
                f"The payload cannot be decrypted: {explain_decryption_failure(ctx, error)}."
            ) from error
        params = {"event_id": str(event_id), "bytes": len(payload)}
        write_audit_entry(
            conn, actor=actor, action="payload.reveal", target=str(event_id), params=params
        )
    return payload


def reveal_transformed_body(ctx: OperationContext, delivery_id: UUID) -> TransformedBody:
    """Decrypt a delivery's transformed body. Audits and raises like ``reveal_delivery_payload``."""
    with ctx.audited_transaction("body.reveal", delivery_id) as (conn, actor):
        delivery = get_delivery(conn, delivery_id)
        try:
            body = bodies.read_transformed_body(conn, ctx.keyring, delivery_id)
        except (KeyUnavailableError, UndecryptableError) as error:
            raise ConflictError(
                f"The body cannot be decrypted: {explain_decryption_failure(ctx, error)}."
            ) from error
        if body is None:
            raise NotFoundError(f"Delivery {delivery_id} has no transformed body.")
        params = {"event_id": str(delivery.event_id), "bytes": len(body.data)}
        write_audit_entry(
            conn, actor=actor, action="body.reveal", target=str(delivery_id), params=params
        )
    return body


def erase_event(ctx: OperationContext, event_id: UUID, *, reason: str | None = None) -> Event:
    """Delete an event's payload, references and responses."""
    get_event(ctx, event_id)  # its error explains the id of a row that the relay refused
    asked = {"reason": reason}
    with ctx.audited_transaction("event.erase", event_id, request_params=asked) as (conn, actor):
        return events.erase_event(conn, event_id, actor=actor, reason=reason)


def explain_decryption_failure(ctx: OperationContext, error: Exception) -> str:
    """Return why decryption failed. Tenants get a generic reason, which names no key."""
    return str(error) if ctx.caller.tenant is None else "there is a problem on our side"

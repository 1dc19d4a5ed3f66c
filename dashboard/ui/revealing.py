"""What a user may see of endpoint URLs and responses, and the ids of the encryption keys."""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final
from uuid import UUID

from flask import g

from fencepost import operations as ops
from fencepost.dashboard.auth import Role
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.database import current_request_connection
from fencepost.dashboard.runtime import is_portal_request, process_services
from fencepost.dashboard.ui.exchange import (
    BodyDecodingHints,
    body_excerpt,
    prepare_body_for_display,
    response_decoding_hints,
)
from fencepost.deliveries import customer_wording
from fencepost.deliveries.masking import CredentialMask, credentials_in_request
from fencepost.deliveries.reasons import Whose
from fencepost.deliveries.states import Fact
from fencepost.encryption.keyring import Keyring
from fencepost.errors import ConflictError, KeyUnavailableError, NotFoundError, UndecryptableError
from fencepost.models import AttemptResult, Delivery, ErrorClass, Event
from fencepost.shapes import Key
from fencepost.store.configuration.secrets import unseal_urls
from fencepost.store.history.deliveries import get_delivery
from fencepost.store.history.events import PayloadWithheldError
from fencepost.store.history.timelines import (
    StoredResponse,
    decrypt_response,
    read_attempt_receiver_ip,
    read_attempt_trail_rows,
)
from fencepost.store.statistics.endpoints import read_last_failures
from fencepost.subscriptions.egress import reason_ip_blocked
from fencepost.text import mask_url

MAX_SHOWN_PAYLOAD_BYTES: Final = 65_536  # the portal offers a larger payload as a download


def endpoint_urls_if_admin(ids: Collection[UUID]) -> dict[UUID, str]:
    """Return the unmasked URLs to whoever may reveal signing secrets, and otherwise nothing."""
    has_scope = g.actor.scopes is None or "subscriptions" in g.actor.scopes
    if not (has_scope and g.actor.role.is_at_least(Role.ADMIN)):
        return {}
    return unseal_urls(current_request_connection(), process_services().endpoint_keyring, ids)


def endpoint_url_if_admin(subscription_id: UUID) -> str | None:
    """Return one unmasked URL, or None if it must stay masked."""
    return endpoint_urls_if_admin([subscription_id]).get(subscription_id)


def keyrings_by_env_var() -> Mapping[str, Keyring]:
    """Return the payload keyring and the endpoint keyring, by the name of their setting."""
    state = process_services()
    return {"FENCEPOST_KEYS": state.keyring, "FENCEPOST_ENDPOINT_KEYS": state.endpoint_keyring}


def list_encryption_key_ids() -> list[Key]:
    """List the loaded key ids of each setting, the active one first, without calling AWS KMS."""
    return [
        {"setting": setting, "id": key_id, "role": "opens" if index else "seals"}
        for setting, ring in keyrings_by_env_var().items()
        for index, key_id in enumerate(ring.key_ids)
    ]


def kms_errors_by_setting() -> dict[str, str]:
    """Return the current AWS KMS error of each setting that has one."""
    return {
        setting: ring.kms_load_error
        for setting, ring in keyrings_by_env_var().items()
        if ring.kms_load_error
    }


@dataclass(frozen=True, slots=True)
class LastSubscriptionFailure:
    """The most recent failure of a subscription."""

    delivery_id: UUID
    attempt: int | None  # None if no request was sent
    at: datetime  # when the delivery entered its current state
    outcome: str  # the status line or error
    words: str | None  # an excerpt of the response, if the user may see it
    hint: str = ""  # how the receiver's owner can fix the failure


def read_last_subscription_failure(sub: UUID, whose: Whose) -> LastSubscriptionFailure | None:
    """Return the last failure among a subscription's undelivered deliveries, if any."""
    failure = read_last_failures(current_request_connection(), [sub]).get(sub)
    if failure is None:
        return None
    attempt, message = _read_failure_message(failure.delivery_id, failure.attempt)
    location = _read_redirect_target(failure.delivery_id, failure.attempt, failure.error)
    hint = customer_wording.suggest_fix_for_failure(
        failure.status, failure.error, message, location, whose=whose
    )
    if is_portal_request():
        message = _describe_attempt_for_customer(failure.status, failure.error, message)
    return LastSubscriptionFailure(
        failure.delivery_id,
        attempt,
        failure.at,
        outcome=message or str(failure.status or failure.error.replace("_", " ")),
        words=read_response_excerpt(failure.delivery_id, attempt) if attempt else None,
        hint=hint,
    )


def describe_last_attempt(delivery: Delivery) -> str:
    """Return how a delivery's last attempt ended, in plain words."""
    _, message = _read_failure_message(delivery.id, delivery.attempt_count)
    return _describe_attempt_for_customer(delivery.last_status, delivery.last_error, message)


def read_failure_hint(delivery: Delivery) -> str:
    """Return what the receiver can do about a delivery's last failure."""
    id_ = delivery.id
    attempt = delivery.attempt_count
    _, message = _read_failure_message(id_, attempt)
    location = _read_redirect_target(id_, attempt, delivery.last_error)
    return customer_wording.suggest_fix_for_failure(
        delivery.last_status, delivery.last_error, message, location
    )


def _read_redirect_target(id_: UUID, attempt: int, error: str | None) -> str | None:
    """Return where an attempt was redirected to, if the user may see that."""
    response = read_response_if_permitted(id_, attempt)[0] if error == ErrorClass.REDIRECT else None
    headers = response.headers if response else ()
    return next((mask_url(value) for name, value in headers if name.lower() == "location"), None)


def _read_failure_message(delivery_id: UUID, attempt: int) -> tuple[int | None, str | None]:
    """Return an attempt's number, if it was made, and the message of its failure."""
    try:
        rows = read_attempt_trail_rows(current_request_connection(), delivery_id, attempt)
    except NotFoundError:
        return None, None
    return attempt, next((row.error_message for row in rows if row.state == Fact.FAILED), None)


def _describe_attempt_for_customer(
    status: int | None, error: str | None, message: str | None
) -> str:
    detail = f": {message}" if message and error == ErrorClass.TOKEN_UNAVAILABLE else ""
    return customer_wording.describe_attempt_outcome(status, error) + detail


def read_response_if_permitted(
    delivery_id: UUID, attempt: int
) -> tuple[StoredResponse | None, str | None]:
    """Return an attempt's response or why the user cannot see it, or neither if none is stored."""
    if not (is_portal_request() or g.actor.role.is_at_least(Role.OPERATOR)):
        return None, "Only operators can view responses."
    conn = current_request_connection()
    state = process_services()
    try:
        response = decrypt_response(conn, state.endpoint_keyring, delivery_id, attempt)
    except (KeyUnavailableError, UndecryptableError) as error:
        return (
            None,
            f"The answer cannot be opened: {ops.payloads.explain_decryption_failure(ctx, error)}.",
        )
    address = (
        read_attempt_receiver_ip(conn, delivery_id, attempt)
        if response and g.actor.tenant
        else None
    )
    if address and reason_ip_blocked(address, allow_networks=state.settings.tenant_allow_networks):
        return None, "The answer is not shown, because it did not come from a public address."
    return response and _mask_current_url(response, delivery_id), None


def _mask_current_url(response: StoredResponse, delivery_id: UUID) -> StoredResponse:
    """Mask the endpoint's path. Workers before 0.9.0 masked less, and ``migrate`` has no keys."""
    conn = current_request_connection()
    subscription_id = get_delivery(conn, delivery_id).subscription_id
    urls = unseal_urls(conn, process_services().endpoint_keyring, [subscription_id])
    mask = CredentialMask(credentials_in_request(urls.get(subscription_id, "")))
    reply = AttemptResult(response.status, headers=response.headers, body=response.body)
    masked = mask.mask_response(reply)
    is_truncated = response.is_truncated or masked.body_truncated
    return StoredResponse(response.status, masked.headers, masked.body, is_truncated)


def read_response_excerpt(delivery_id: UUID, attempt: int) -> str | None:
    """Return the start of an attempt's response, if it is available and the user may see it."""
    response, _ = read_response_if_permitted(delivery_id, attempt)
    return body_excerpt(response.body, response_decoding_hints(response)) if response else None


def payload_template_context(event: Event, reveal: Callable[[], bytes]) -> dict[str, Any]:
    """Return the template context with an event's payload, unless that cannot be shown."""
    is_too_large = is_portal_request() and event.payload_bytes > MAX_SHOWN_PAYLOAD_BYTES
    if event.erased_at or is_too_large:
        return {"event": event}
    try:
        content = prepare_body_for_display(reveal(), BodyDecodingHints(event.content_type))
    except PayloadWithheldError as error:
        return {"event": event, "withheld": str(error)}
    except (ConflictError, NotFoundError) as error:
        if is_portal_request():
            return {"event": event, "is_unreadable": True}
        return {"event": event, "refusal": str(error)}
    return {"event": event, "content": content}

"""Access to encrypted data (payloads, endpoint URLs, responses) and the ids of its keys."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any
from uuid import UUID

from flask import g
from werkzeug.exceptions import Forbidden

from fencepost.dashboard import fleet
from fencepost.dashboard.acting import acting
from fencepost.dashboard.auth import Role, own_tenant
from fencepost.dashboard.database import connection
from fencepost.dashboard.exchange import encoding_of, quote
from fencepost.dashboard.models import db
from fencepost.dashboard.runtime import is_portal, runtime
from fencepost.deliveries import plain
from fencepost.deliveries.models import ErrorClass
from fencepost.deliveries.states import Fact
from fencepost.encryption.keyring import Keyring
from fencepost.errors import ConflictError, KeyUnavailableError, NotFoundError, UndecryptableError
from fencepost.events import check_globs
from fencepost.expressions.sandbox import Body
from fencepost.shapes import Key
from fencepost.store import bodies
from fencepost.store.audit import log_action
from fencepost.store.backlog import read_last_failures
from fencepost.store.deliveries import get_delivery, list_of_event
from fencepost.store.events import read_payload
from fencepost.store.subscriptions import open_urls
from fencepost.store.timelines import (
    Response,
    Revealed,
    open_response,
    read_address,
    read_attempt,
    reveal_payload,
)
from fencepost.subscriptions.egress import refusal
from fencepost.subscriptions.spec import MOST_EVENT_TYPES, read_expression, read_tenant


def reveal(delivery_id: UUID) -> Revealed:
    """Decrypt a delivery's payload. The access is audited even if decryption fails.

    Raises NotFoundError if the delivery or payload is gone, ConflictError if decryption fails.
    """
    with acting("payload.reveal", delivery_id) as (conn, actor):
        try:
            return reveal_payload(conn, runtime().keyring, delivery_id, actor=actor)
        except (KeyUnavailableError, UndecryptableError) as error:
            raise ConflictError(f"The payload cannot be decrypted: {_why(error)}.") from error


def reveal_event(event_id: UUID) -> bytes:
    """Decrypt an event's payload. It needs the same rights as ``reveal``, and is audited alike."""
    if g.actor.scopes is not None and "deliveries" not in g.actor.scopes:
        raise Forbidden("To reveal a payload, the token needs the scope deliveries too.")
    with acting("payload.reveal", event_id) as (conn, actor):
        if g.actor.tenant is not None and not list_of_event(conn, event_id, limit=1):
            raise NotFoundError(f"Event {event_id} has no delivery.")
        try:
            payload = read_payload(conn, runtime().keyring, event_id)
        except (KeyUnavailableError, UndecryptableError) as error:
            raise ConflictError(f"The payload cannot be decrypted: {_why(error)}.") from error
        params = {"event_id": str(event_id), "bytes": len(payload)}
        log_action(conn, actor=actor, action="payload.reveal", target=str(event_id), params=params)
    return payload


def reveal_body(delivery_id: UUID) -> Body:
    """Decrypt a delivery's transformed body. It is audited and raises like ``reveal``."""
    with acting("body.reveal", delivery_id) as (conn, actor):
        delivery = get_delivery(conn, delivery_id)
        try:
            body = bodies.read_body(conn, runtime().keyring, delivery_id)
        except (KeyUnavailableError, UndecryptableError) as error:
            raise ConflictError(f"The body cannot be decrypted: {_why(error)}.") from error
        if body is None:
            raise NotFoundError(f"Delivery {delivery_id} has no transformed body.")
        params = {"event_id": str(delivery.event_id), "bytes": len(body.data)}
        log_action(conn, actor=actor, action="body.reveal", target=str(delivery_id), params=params)
    return body


def try_expressions(fields: Mapping[str, Any]) -> list[bodies.Trial]:
    """Validate the fields of a ``shapes.TrialRequest`` and try them on past events. It is audited.

    The audit log omits the expressions, which may quote a payload or hold a receiver's key.
    """
    if g.actor.scopes is not None and "deliveries" not in g.actor.scopes:
        raise Forbidden("A trial reveals payloads, so the token needs the scope deliveries too.")
    tenant = own_tenant(read_tenant(fields.get("tenant")))
    types = fields.get("event_types") or ["*"]
    event_types = check_globs(types, field="event_types", most=MOST_EVENT_TYPES)
    db.session.close()  # expressions can take seconds
    condition = read_expression("filter", fields.get("filter"))
    transform = read_expression("transform", fields.get("transform"))
    limit = min(fields.get("limit", bodies.TRIED), bodies.MOST_TRIED)
    found = fleet.each(
        lambda: bodies.read_samples(
            connection(), runtime().keyring, event_types=event_types, tenant=tenant, limit=limit
        ),
        fleet.nodes(tenant),
    )
    db.session.close()
    by_id = {
        one.event_id if isinstance(one, bodies.Trial) else one.id: one
        for samples in found
        for one in samples
    }
    newest = [by_id[id_] for id_ in sorted(by_id, reverse=True)[:limit]]
    trials = bodies.try_samples(newest, filter=condition, transform=transform, owner=tenant or "")
    with acting("subscription.try") as (conn, actor):
        log_action(
            conn,
            actor=actor,
            action="subscription.try",
            target=tenant or "-",
            params={"event_ids": [str(trial.event_id) for trial in trials]},
            affected=0,
        )
    return trials


def _why(error: Exception) -> str:
    """Keep the names of keys and settings from tenants."""
    return str(error) if g.actor.tenant is None else "there is a problem on our side"


def whole_urls(ids: Collection[UUID]) -> dict[UUID, str]:
    """Return the unmasked endpoint URLs if the user is an admin, otherwise nothing."""
    if not g.actor.role.may(Role.ADMIN):
        return {}
    return open_urls(connection(), runtime().endpoint_keyring, ids)


def whole_url(subscription_id: UUID) -> str | None:
    """Return one unmasked URL, or None if it must stay masked."""
    return whole_urls([subscription_id]).get(subscription_id)


def keyrings() -> Mapping[str, Keyring]:
    """Return both keyrings by setting name."""
    state = runtime()
    return {"FENCEPOST_KEYS": state.keyring, "FENCEPOST_ENDPOINT_KEYS": state.endpoint_keyring}


def list_keys() -> list[Key]:
    """List the loaded key ids of each setting, the active one first, without calling AWS KMS."""
    return [
        {"setting": setting, "id": key_id, "role": "opens" if place else "seals"}
        for setting, ring in keyrings().items()
        for place, key_id in enumerate(ring.key_ids)
    ]


def list_troubles() -> dict[str, str]:
    """Return the current AWS KMS error of each setting that has one."""
    return {setting: ring.trouble for setting, ring in keyrings().items() if ring.trouble}


@dataclass(frozen=True, slots=True)
class LastFailure:
    """The most recent failure of a subscription."""

    delivery_id: UUID
    attempt: int | None  # None if no request was sent
    at: datetime  # when the delivery entered its current state
    outcome: str  # the status line or error
    words: str | None  # an excerpt of the response, if the user may see it
    hint: str = ""  # what the receiver can do about it


def read_last_failure(sub: UUID) -> LastFailure | None:
    """Return the last failure among a subscription's undelivered deliveries, if any."""
    found = filter(None, fleet.each(lambda: _read_last_failure(sub)))
    return max(found, key=lambda failure: failure.at, default=None)


def _read_last_failure(sub: UUID) -> LastFailure | None:
    conn = connection()
    found = read_last_failures(conn, [sub]).get(sub)
    if found is None:
        return None
    attempt: int | None = found.attempt
    try:
        rows = read_attempt(conn, found.delivery_id, found.attempt)
    except NotFoundError:
        rows, attempt = [], None
    said = next((row.error_message for row in rows if row.state == Fact.FAILED), None)
    if is_portal():
        answer = f": {said}" if said and found.error == ErrorClass.TOKEN_UNAVAILABLE else ""
        said = plain.outcome(found.status, found.error) + answer
    return LastFailure(
        found.delivery_id,
        attempt,
        found.at,
        outcome=said or str(found.status or found.error.replace("_", " ")),
        words=read_excerpt(found.delivery_id, attempt) if attempt else None,
        hint=plain.hint(found.status, found.error),
    )


def read_answer(delivery_id: UUID, attempt: int) -> tuple[Response | None, str | None]:
    """Return an attempt's response or why the user cannot see it, or neither if none is stored."""
    if not (is_portal() or g.actor.role.may(Role.OPERATOR)):
        return None, "Only operators can view responses."
    conn, state = connection(), runtime()
    try:
        found = open_response(conn, state.endpoint_keyring, delivery_id, attempt)
    except (KeyUnavailableError, UndecryptableError) as error:
        return None, f"The answer cannot be opened: {_why(error)}."
    address = read_address(conn, delivery_id, attempt) if found and g.actor.tenant else None
    if address and refusal(address, allow_networks=state.settings.tenant_allow_networks):
        return None, "The answer is not shown, because it did not come from a public address."
    return found, None


def read_excerpt(delivery_id: UUID, attempt: int) -> str | None:
    """Return the start of an attempt's response, if it is available and the user may see it."""
    found, _ = read_answer(delivery_id, attempt)
    return quote(found.body, encoding_of(found)) if found else None

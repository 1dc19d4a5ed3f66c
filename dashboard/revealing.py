"""Opening a payload for somebody: who looked is on record first, also when it cannot be opened."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from datetime import datetime
from uuid import UUID

from flask import g

from fencepost.dashboard.acting import acting
from fencepost.dashboard.auth import Role
from fencepost.dashboard.database import connection
from fencepost.dashboard.exchange import encoding_of, quote
from fencepost.dashboard.runtime import runtime
from fencepost.deliveries.states import Fact
from fencepost.encryption.keyring import Keyring
from fencepost.errors import ConflictError, KeyUnavailableError, NotFoundError, UndecryptableError
from fencepost.shapes import Key
from fencepost.store.backlog import read_last_failures
from fencepost.store.subscriptions import open_urls
from fencepost.store.timelines import Revealed, open_response, read_attempt, reveal_payload


def reveal(delivery_id: UUID) -> Revealed:
    """Open the payload of a delivery.

    Raises:
        NotFoundError: there is no such delivery, or its payload was erased.
        ConflictError: it cannot be opened.
    """
    with acting("payload.reveal", delivery_id) as (conn, actor):
        try:
            return reveal_payload(conn, runtime().keyring, delivery_id, actor=actor)
        except (KeyUnavailableError, UndecryptableError) as error:
            raise ConflictError(f"The payload cannot be opened: {error}.") from error


# Endpoint URLs as their reader may see them: whole to admins, masked to everybody else.


def whole_urls(ids: Collection[UUID]) -> dict[UUID, str]:
    """Give the whole URLs of subscriptions to an admin, and none to anybody else."""
    if not g.actor.role.may(Role.ADMIN):
        return {}
    return open_urls(connection(), runtime().endpoint_keyring, ids)


def whole_url(subscription_id: UUID) -> str | None:
    """Give one of them; None: it stays masked."""
    return whole_urls([subscription_id]).get(subscription_id)


# Which keys this process seals and opens with: their ids, never the keys.


def keyrings() -> Mapping[str, Keyring]:
    """Give both, by the setting that names them."""
    found = runtime()
    return {"FENCEPOST_KEYS": found.keyring, "FENCEPOST_ENDPOINT_KEYS": found.endpoint_keyring}


def list_keys() -> list[Key]:
    """List the keys that are here by setting, the one that seals first. AWS KMS is not asked."""
    return [
        {"setting": setting, "id": key_id, "role": "opens" if place else "seals"}
        for setting, ring in keyrings().items()
        for place, key_id in enumerate(ring.key_ids)
    ]


def list_troubles() -> dict[str, str]:
    """Say for which settings AWS KMS has not given what it was asked for, and why."""
    return {setting: ring.trouble for setting, ring in keyrings().items() if ring.trouble}


# What receivers said when they failed, in a line: the first thing that whoever is on call asks.


@dataclass(frozen=True, slots=True)
class Complaint:
    """How a subscription failed last.

    Attributes:
        delivery_id: whose attempt it was.
        attempt: its number; None where no request left.
        at: when the delivery came into its state.
        outcome: the status line, or the error.
        words: the first ones of the answer, for those who may see answers.
    """

    delivery_id: UUID
    attempt: int | None
    at: datetime
    outcome: str
    words: str | None


def read_complaint(sub: UUID) -> Complaint | None:
    """Find how a subscription failed last; None: nothing of it failed that is not delivered."""
    conn = connection()
    found = read_last_failures(conn, [sub]).get(sub)
    if found is None:
        return None
    outcome = str(found.status or found.error.replace("_", " "))
    try:
        rows = read_attempt(conn, found.delivery_id, found.attempt)
    except NotFoundError:
        return Complaint(found.delivery_id, None, found.at, outcome, None)
    said = next((row.error_message for row in rows if row.state == Fact.FAILED), None)
    words = read_words(found.delivery_id, found.attempt)
    return Complaint(found.delivery_id, found.attempt, found.at, said or outcome, words)


def read_words(delivery_id: UUID, attempt: int) -> str | None:
    """Give the first words of what was answered to an attempt.

    None where there are none, where the answer was not kept or cannot be opened, and for those
    who may not see answers.
    """
    if not g.actor.role.may(Role.OPERATOR):
        return None
    try:
        found = open_response(connection(), runtime().endpoint_keyring, delivery_id, attempt)
    except (KeyUnavailableError, UndecryptableError):
        return None  # the page of the attempt says why
    return quote(found.body, encoding_of(found)) if found else None

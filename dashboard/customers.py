"""The portal's powers, as they apply to a token with the role ``customer``.

Whatever is not listed here is closed to customers, so a new route or field starts out closed.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from flask import g, request
from psycopg import Connection
from werkzeug.exceptions import Forbidden

from fencepost.dashboard.runtime import runtime
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.states import State
from fencepost.errors import ConflictError
from fencepost.store.subscriptions import find_duplicate
from fencepost.subscriptions import signing
from fencepost.subscriptions.spec import SubscriptionSpec

ROUTES: Final[Mapping[str, str]] = {
    "api.list_subscriptions": "subscriptions.index",
    "api.read_subscription": "subscriptions.show",
    "api.create_subscription": "subscriptions.add",
    "api.try_subscription": "subscriptions.add",
    "api.update_subscription": "subscriptions.change",
    "api.remove_subscription": "subscriptions.administer",
    "api.pause_subscription": "subscriptions.act",
    "api.resume_subscription": "subscriptions.act",
    "api.reveal_secret": "subscriptions.reveal",
    "api.rotate_secret": "subscriptions.rotate",
    "api.revoke_secret": "subscriptions.administer",
    "api.test_subscription": "subscriptions.send_test",
    "api.list_deliveries": "deliveries.index",
    "api.read_delivery": "deliveries.show",
    "api.read_timeline": "deliveries.show",
    "api.read_attempt": "deliveries.attempt",
    "api.reveal_payload": "deliveries.download",
    "api.reveal_transformed_body": "deliveries.download",
    "api.replay_delivery": "deliveries.act",
    "api.list_replays": "replays.index",
    "api.read_replay": "replays.show",
    "api.draft_replay": "replays.new",
    "api.draft_backfill": "replays.backfill",
    "api.redraft_replay": "replays.redraft",
    "api.start_replay": "replays.start",
    "api.pause_replay": "replays.move",
    "api.resume_replay": "replays.move",
    "api.cancel_replay": "replays.move",
    "api.list_event_types": "docs.index",
    "api.read_event_type": "docs.index",
    "openapi.read_document": "docs.index",
}
"""The routes that a customer's token may use, each with the portal's that does the same."""

SCOPES: Final = ("deliveries", "replays", "subscriptions")
"""The parts of the API whose powers a portal link passes on."""

SUBSCRIPTION_FIELDS: Final = frozenset(
    {
        "name", "tenant", "url", "event_types", "signature_scheme", "filter", "transform",
        "deadline_seconds", "user_agent", "headers", "success_statuses", "success_text",
        "failure_text", "oauth2", "client_certificate",
    }
)  # fmt: skip
LONGEST_OVERLAP_SECONDS: Final = 86400
NOT_YOURS: Final = "A customer's access does not include this."


def check_subscription(fields: Mapping[str, Any]) -> None:
    """Raise Forbidden if a customer gives a subscription's field that is the operator's to set."""
    if not g.actor.is_customer:
        return
    for name, value in fields.items():
        is_default = value is None and request.method == "POST"
        if name not in SUBSCRIPTION_FIELDS and not is_default:
            raise Forbidden(f"Customers cannot set {name!r}; leave it out, or contact support.")
    if fields.get("signature_scheme") not in (None, *signing.STANDARD_SCHEMES):
        raise Forbidden(f"Customers sign with {' or '.join(signing.STANDARD_SCHEMES)}.")


def refuse_twin(conn: Connection[Any], spec: SubscriptionSpec) -> None:
    """Raise ConflictError if a customer adds an endpoint with the name and URL of one it has."""
    if g.actor.is_customer and find_duplicate(conn, runtime().endpoint_keyring, spec):
        raise ConflictError(
            "You already have this endpoint. To add it again, give it another name."
        )


def check_overlap(seconds: float) -> None:
    """Raise Forbidden if a customer would keep an old secret longer than the portal offers."""
    if g.actor.is_customer and seconds > LONGEST_OVERLAP_SECONDS:
        raise Forbidden(f"An old secret can stay valid for {LONGEST_OVERLAP_SECONDS} s at most.")


def check_replay(scope: DeliveryFilter) -> None:
    """Raise Forbidden if a customer's bulk replay is of more than what failed."""
    if g.actor.is_customer and (scope.discarded or set(scope.state) - {State.DLQ, State.RETRIED}):
        raise Forbidden("Customers replay the states dlq and retried in bulk, unless discarded.")

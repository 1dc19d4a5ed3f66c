"""Subscriptions: who receives what, where, and signed with which secret."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

from fencepost import objects, shapes
from fencepost.dashboard.acting import acting
from fencepost.dashboard.api.requests import accepts, takes
from fencepost.dashboard.api.responses import (
    Accepted,
    Created,
    Done,
    Listed,
    as_page,
    location,
    read_positions,
)
from fencepost.dashboard.api.routes import blueprint
from fencepost.dashboard.auth import requires
from fencepost.dashboard.database import transaction
from fencepost.dashboard.names import read_id
from fencepost.dashboard.revealing import whole_url, whole_urls
from fencepost.dashboard.runtime import runtime
from fencepost.deliveries.models import Subscription
from fencepost.store import subscriptions
from fencepost.store.publishing import publish_test
from fencepost.subscriptions import signing
from fencepost.subscriptions.spec import read_change, read_spec


@blueprint.get("/subscriptions")
@requires("viewer")
@takes(shapes.Window)
def list_subscriptions() -> Listed[shapes.Subscription]:
    """List subscriptions, the newest first."""
    window = read_positions("subscriptions")
    with transaction() as conn:
        page = subscriptions.list_subscriptions(
            conn, limit=window.limit, after=window.after, before=window.before
        )
    urls = whole_urls([row.id for row in page.rows])
    return as_page(
        page,
        lambda row: objects.subscription_json(row, url=urls.get(row.id)),
        scope="subscriptions",
    )


@blueprint.post("/subscriptions")
@requires("admin")
@accepts(shapes.NewSubscription, is_judged=False)
def create_subscription(body: dict[str, Any]) -> Created[shapes.SubscriptionWithSecret]:
    """Add a subscription; its signing secret is in this answer alone."""
    found = runtime()
    spec = read_spec(body, found.settings.endpoint_rules)
    with acting("subscription.add") as (conn, actor):
        added, secret = subscriptions.add_subscription(
            conn, found.endpoint_keyring, spec, actor=actor
        )
    place = f"/api/v1/subscriptions/{added.id}"
    return objects.new_secret_json(added, secret, url=whole_url(added.id)), 201, location(place)


@blueprint.get("/subscriptions/<subscription_id>")
@requires("viewer")
def read_subscription(subscription_id: str) -> shapes.Subscription:
    """Give one subscription."""
    wanted = read_id(subscription_id, "subscription")
    with transaction() as conn:
        found = subscriptions.get_subscription(conn, wanted)
    return _as_json(found)


@blueprint.patch("/subscriptions/<subscription_id>")
@requires("admin")
@accepts(shapes.SubscriptionChange, is_judged=False)
def update_subscription(subscription_id: str, body: dict[str, Any]) -> shapes.Subscription:
    """Change what the body names; what is null gets its default."""
    wanted, found = read_id(subscription_id, "subscription"), runtime()
    with acting("subscription.update", wanted) as (conn, actor):
        was = subscriptions.lock_subscription(conn, wanted)
        change = read_change(body, was, found.settings.endpoint_rules)
        changed = subscriptions.update_subscription(
            conn, found.endpoint_keyring, wanted, change, actor=actor
        )
    return _as_json(changed)


@blueprint.delete("/subscriptions/<subscription_id>")
@requires("admin")
@accepts()
def remove_subscription(subscription_id: str, body: dict[str, Any]) -> Done:
    """Remove a subscription: what waits for it is dead-lettered, its history stays."""
    wanted = read_id(subscription_id, "subscription")
    with acting("subscription.remove", wanted, asked=body) as (conn, actor):
        subscriptions.remove_subscription(conn, wanted, actor=actor)
    return "", 204


@blueprint.post("/subscriptions/<subscription_id>/pause")
@requires("operator")
@accepts(shapes.Because)
def pause_subscription(subscription_id: str, body: dict[str, Any]) -> shapes.Subscription:
    """Hold its deliveries until it is resumed."""
    wanted = read_id(subscription_id, "subscription")
    with acting("subscription.pause", wanted, asked=body) as (conn, actor):
        found = subscriptions.pause_subscription(
            conn, wanted, reason=body.get("reason"), actor=actor
        )
    return _as_json(found)


@blueprint.post("/subscriptions/<subscription_id>/resume")
@requires("operator")
@accepts()
def resume_subscription(subscription_id: str, body: dict[str, Any]) -> shapes.Subscription:
    """Send what was held, and what comes."""
    wanted = read_id(subscription_id, "subscription")
    with acting("subscription.resume", wanted, asked=body) as (conn, actor):
        found = subscriptions.resume_subscription(conn, wanted, actor=actor)
    return _as_json(found)


@blueprint.post("/subscriptions/<subscription_id>/rotate-secret")
@requires("admin")
@accepts(shapes.Rotation)
def rotate_secret(subscription_id: str, body: dict[str, Any]) -> shapes.SubscriptionWithSecret:
    """Make a new signing secret, shown in this answer alone; the old one signs on for a while."""
    wanted = read_id(subscription_id, "subscription")
    overlap = signing.OVERLAP
    if "overlap_seconds" in body:
        overlap = timedelta(seconds=body["overlap_seconds"])
    with acting("subscription.rotate_secret", wanted, asked=body) as (conn, actor):
        found, secret = subscriptions.rotate_secret(
            conn, runtime().endpoint_keyring, wanted, overlap=overlap, actor=actor
        )
    return objects.new_secret_json(found, secret, url=whole_url(wanted))


@blueprint.post("/subscriptions/<subscription_id>/revoke-secret")
@requires("admin")
@accepts()
def revoke_secret(subscription_id: str, body: dict[str, Any]) -> shapes.RevokedSecrets:
    """End the secrets that a rotation left valid; ``revoked`` says how many there were."""
    wanted = read_id(subscription_id, "subscription")
    with acting("subscription.revoke_secret", wanted, asked=body) as (conn, actor):
        revoked = subscriptions.revoke_secret(conn, wanted, actor=actor)
        found = subscriptions.get_subscription(conn, wanted)
    return {**_as_json(found), "revoked": revoked}


@blueprint.post("/subscriptions/<subscription_id>/test")
@requires("operator")
@accepts()
def test_subscription(subscription_id: str, body: dict[str, Any]) -> Accepted[shapes.Published]:
    """Publish an event that this subscription alone receives; a worker sends it like any other."""
    wanted = read_id(subscription_id, "subscription")
    with acting("subscription.test", wanted, asked=body) as (conn, actor):
        event_id = publish_test(conn, wanted, producer=runtime().producer(), actor=actor)
    return {"id": str(event_id), "duplicate": False}, 202


def _as_json(found: Subscription) -> shapes.Subscription:
    return objects.subscription_json(found, url=whole_url(found.id))

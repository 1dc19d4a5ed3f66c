"""Subscriptions and their signing secrets."""

from datetime import timedelta
from typing import Any

from flask import request

from fencepost import operations as ops
from fencepost import shapes
from fencepost.dashboard.api.requests import accepts_json_body, accepts_query_parameters
from fencepost.dashboard.api.responses import (
    AcceptedResponse,
    CreatedResponse,
    ListResponse,
    NoContentResponse,
    ResponseHeaders,
    decode_pagination_cursors,
    location_header,
    paginated_response,
)
from fencepost.dashboard.api.routes import blueprint
from fencepost.dashboard.auth import requires_no_login, requires_role
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.database import request_transaction
from fencepost.dashboard.ui.names import parse_path_id
from fencepost.dashboard.ui.revealing import endpoint_url_if_admin, endpoint_urls_if_admin
from fencepost.deliveries.filters import parse_uuid_or_none
from fencepost.errors import NotFoundError
from fencepost.models import Subscription
from fencepost.shapes import convert
from fencepost.store.configuration import secrets, subscriptions
from fencepost.store.configuration.typos import unknown_event_type_warnings
from fencepost.subscriptions import signing
from fencepost.subscriptions.spec import WRITABLE_FIELDS
from fencepost.subscriptions.urls import url_warnings


@blueprint.get("/subscriptions")
@requires_role("viewer")
@accepts_query_parameters(shapes.SubscriptionQuery)
def list_subscriptions() -> ListResponse[shapes.Subscription]:
    """List subscriptions, newest first."""
    tenant = request.args.get("tenant")
    scope = "subscriptions" if tenant is None else f"subscriptions of {tenant}"
    metadata = ops.subscriptions.read_metadata_filter(ctx, request.args.getlist("metadata"))
    if metadata:
        scope += f" with {metadata!a}"
    window = decode_pagination_cursors(scope)
    with request_transaction() as conn:
        page = subscriptions.list_subscriptions(
            conn,
            limit=window.limit,
            after=window.after,
            before=window.before,
            tenant=tenant,
            metadata=metadata,
        )
    urls = endpoint_urls_if_admin([row.id for row in page.rows])
    healths = ops.health.read_health_ignoring_db_errors(ctx, page.rows)
    return paginated_response(
        page,
        lambda row: convert.subscription_json(
            row, url=urls.get(row.id), diagnosis=healths.get(row.id)
        ),
        scope=scope,
    )


@blueprint.post("/subscriptions")
@requires_role("admin")
@accepts_json_body(shapes.NewSubscription, validate=False)
def create_subscription(body: dict[str, Any]) -> CreatedResponse[shapes.SubscriptionWithSecret]:
    """Create a subscription, and return it with its signing secret. Null selects the default."""
    body = {
        name: value
        for name, value in body.items()
        if value is not None or name not in WRITABLE_FIELDS
    }
    sub, secret = ops.subscriptions.create_subscription(ctx, body, if_exists="add")
    location = location_header(f"/api/v1/subscriptions/{sub.id}")
    return {**_subscription_response(sub), "secret": str(secret)}, 201, location


@blueprint.post("/subscriptions/try")
@requires_role("operator")
@accepts_json_body(shapes.TrialRequest)
def try_subscription(body: dict[str, Any]) -> shapes.Trials:
    """Try a filter and a transformation on past events. Nothing is sent or saved.

    This reveals payloads: it is recorded in the audit log, and needs the scope `deliveries` too.
    """
    trials = ops.subscriptions.preview_filter_and_transform(ctx, body)
    return {"data": [convert.expression_trial_json(trial) for trial in trials]}


@blueprint.get("/subscriptions/<subscription_id>/public-keys")
@requires_no_login
def list_public_keys(subscription_id: str) -> tuple[shapes.PublicKeys, ResponseHeaders]:
    """Get the keys that verify a subscription's `v1a` signatures. No token is needed.

    The response may be cached for five minutes. A subscription without such keys is not found.
    """
    keys = []
    if id_ := parse_uuid_or_none(subscription_id):
        with request_transaction() as conn:
            keys = secrets.list_public_keys(conn, id_)
    if not keys:
        raise NotFoundError("There are no public keys at this address.")
    return convert.public_keys_json(keys), {"Cache-Control": "public, max-age=300"}


@blueprint.get("/subscriptions/<subscription_id>")
@requires_role("viewer")
def read_subscription(subscription_id: str) -> shapes.Subscription:
    """Get a subscription."""
    id_ = parse_path_id(subscription_id, "subscription")
    with request_transaction() as conn:
        sub = subscriptions.get_subscription(conn, id_)
    return _subscription_response(sub)


@blueprint.patch("/subscriptions/<subscription_id>")
@requires_role("admin")
@accepts_json_body(shapes.SubscriptionChange, validate=False)
def update_subscription(subscription_id: str, body: dict[str, Any]) -> shapes.Subscription:
    """Update the given fields. Null resets a field to its default."""
    id_ = parse_path_id(subscription_id, "subscription")
    sub = ops.subscriptions.edit_subscription(ctx, id_, body)
    return _subscription_response(sub)


@blueprint.delete("/subscriptions/<subscription_id>")
@requires_role("admin")
@accepts_json_body()
def remove_subscription(subscription_id: str, body: dict[str, Any]) -> NoContentResponse:
    """Remove a subscription and dead-letter its pending deliveries. History is kept."""
    del body
    ops.pauses.remove_subscription(ctx, parse_path_id(subscription_id, "subscription"))
    return "", 204


@blueprint.post("/subscriptions/<subscription_id>/pause")
@requires_role("operator")
@accepts_json_body(shapes.Pausing)
def pause_subscription(subscription_id: str, body: dict[str, Any]) -> shapes.Subscription:
    """Pause a subscription, so that its deliveries wait, or turn it off, so that it gets none."""
    id_ = parse_path_id(subscription_id, "subscription")
    sub = ops.pauses.stop_subscription(
        ctx, id_, off=bool(body.get("off")), reason=body.get("reason")
    )
    return _subscription_response(sub)


@blueprint.post("/subscriptions/<subscription_id>/resume")
@requires_role("operator")
@accepts_json_body(shapes.Resuming)
def resume_subscription(subscription_id: str, body: dict[str, Any]) -> shapes.Subscription:
    """Resume a subscription that is paused or off.

    If discarding what waits takes over ten seconds, it goes on, and the answer is 409. Try again.
    """
    id_ = parse_path_id(subscription_id, "subscription")
    discard = body.get("waiting") == "discard"
    return _subscription_response(ops.pauses.resume_subscription(ctx, id_, discard=discard))


@blueprint.post("/subscriptions/<subscription_id>/reveal-secret")
@requires_role("admin")
@accepts_json_body()
def reveal_secret(subscription_id: str, body: dict[str, Any]) -> shapes.SubscriptionWithSecret:
    """Get the current signing secret. The access is recorded in the audit log."""
    del body
    id_ = parse_path_id(subscription_id, "subscription")
    sub, secret, _ = ops.subscriptions.reveal_secret(ctx, id_)
    return {**_subscription_response(sub), "secret": secret}


@blueprint.post("/subscriptions/<subscription_id>/rotate-secret")
@requires_role("admin")
@accepts_json_body(shapes.Rotation)
def rotate_secret(subscription_id: str, body: dict[str, Any]) -> shapes.SubscriptionWithSecret:
    """Create a signing secret, or set the given one. The old one stays valid during the overlap."""
    id_ = parse_path_id(subscription_id, "subscription")
    overlap = signing.DEFAULT_ROTATION_OVERLAP
    if "overlap_seconds" in body:
        overlap = timedelta(seconds=body["overlap_seconds"])
    sub, secret = ops.subscriptions.rotate_signing_secret(
        ctx, id_, overlap, secret=body.get("secret")
    )
    return {**_subscription_response(sub), "secret": secret}


@blueprint.post("/subscriptions/<subscription_id>/revoke-secret")
@requires_role("admin")
@accepts_json_body()
def revoke_secret(subscription_id: str, body: dict[str, Any]) -> shapes.RevokedSecrets:
    """Revoke old secrets that are still valid after a rotation."""
    del body
    id_ = parse_path_id(subscription_id, "subscription")
    sub, revoked = ops.subscriptions.revoke_old_secrets(ctx, id_)
    return {**_subscription_response(sub), "revoked": revoked}


@blueprint.post("/subscriptions/<subscription_id>/test")
@requires_role("operator")
@accepts_json_body(shapes.TestEvent)
def test_subscription(
    subscription_id: str, body: dict[str, Any]
) -> AcceptedResponse[shapes.PublishedEvent]:
    """Send a test event to this subscription, even if it is paused or off. It has one attempt."""
    id_ = parse_path_id(subscription_id, "subscription")
    event_id = ops.subscriptions.send_test_event(ctx, id_, body.get("event_type"))
    return {"id": str(event_id), "duplicate": False}, 202


def _subscription_response(sub: Subscription) -> shapes.Subscription:
    url = endpoint_url_if_admin(sub.id)
    healths = ops.health.read_health_ignoring_db_errors(ctx, [sub])
    document = convert.subscription_json(sub, url=url, diagnosis=healths.get(sub.id))
    if sub.is_stopped:
        paused = ops.pauses.count_paused_by_subscription(ctx, sub)
        document["waiting"] = convert.waiting_deliveries_json(paused)
    typos = unknown_event_type_warnings(ctx.conn, sub.event_types).values()
    return {**document, "warnings": [*typos, *url_warnings(url)]}

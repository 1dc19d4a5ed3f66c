"""The forms that add, change and test a subscription."""

from __future__ import annotations

import re
from collections.abc import Mapping
from datetime import timedelta
from typing import Any, Final
from uuid import UUID

from flask import Response, abort, g, request, url_for
from sqlalchemy import select
from werkzeug.exceptions import Forbidden
from werkzeug.wrappers import Response as BaseResponse

from fencepost.dashboard import actions, picker
from fencepost.dashboard.acting import acting
from fencepost.dashboard.auth import in_portal, own_tenant, requires
from fencepost.dashboard.database import connection
from fencepost.dashboard.htmx import go, render
from fencepost.dashboard.models import Subscription as SubscriptionRow
from fencepost.dashboard.models import db
from fencepost.dashboard.names import read_id
from fencepost.dashboard.revealing import whole_url
from fencepost.dashboard.runtime import is_portal, runtime
from fencepost.dashboard.views.subscriptions import blueprint
from fencepost.deliveries.models import Subscription
from fencepost.deliveries.retry import PRESETS
from fencepost.errors import InvalidInputError
from fencepost.store import backlog, subscriptions
from fencepost.subscriptions import signing
from fencepost.subscriptions.spec import read_change, read_spec

_ADVANCED: Final = (
    "signature_scheme", "signature_header", "retry_preset", "max_attempts",
    "rate_limit_per_second", "max_in_flight", "ordered",
)  # fmt: skip
"""The fields that the portal neither shows nor reads."""
_NUMBERS: Final = frozenset({"max_attempts", "rate_limit_per_second", "max_in_flight"})
_OVERLAPS: Final = {"0": "now", "3600": "in an hour", "86400": "in a day"}
_USUAL_OVERLAP: Final = f"{signing.OVERLAP.total_seconds():.0f}"


@blueprint.get("/subscriptions/<subscription_id>/confirm/<name>")
@requires("operator")
@in_portal
def confirm(subscription_id: str, name: str) -> Response:
    """Ask for confirmation of an action."""
    return _confirmation(read_id(subscription_id, "subscription"), name)


@blueprint.post("/subscriptions/<subscription_id>/<any(pause, resume):name>")
@requires("operator")
@in_portal
def act(subscription_id: str, name: str) -> BaseResponse:
    """Pause or resume a subscription."""
    id_ = read_id(subscription_id, "subscription")
    try:
        with acting(f"subscription.{name}", id_) as (conn, actor):
            if name == "pause":
                reason = request.form.get("reason", "").strip() or None
                subscriptions.pause_subscription(conn, id_, reason=reason, actor=actor)
            else:
                subscriptions.resume_subscription(conn, id_, actor=actor)
    except InvalidInputError as error:
        return _confirmation(id_, name, fault=error)
    return go(url_for(".show", subscription_id=id_))


@blueprint.post("/subscriptions/<subscription_id>/test")
@requires("operator")
@in_portal
def send_test(subscription_id: str) -> BaseResponse:
    """Send a test event, and go to its result."""
    id_ = read_id(subscription_id, "subscription")
    try:
        event_id = actions.send_test(id_, request.form.get("event_type") or None)
    except InvalidInputError as error:
        return _confirmation(id_, "test", fault=error)
    return go(url_for(".test_result", subscription_id=id_, event_id=event_id))


@blueprint.post("/subscriptions/<subscription_id>/reveal-secret")
@requires("admin")
@in_portal
def reveal(subscription_id: str) -> Response:
    """Show the signing secret, after recording the access in the audit log."""
    id_ = read_id(subscription_id, "subscription")
    with acting("subscription.reveal_secret", id_) as (conn, actor):
        subscription, secret = subscriptions.reveal_secret(
            conn, runtime().endpoint_keyring, id_, actor=actor
        )
    return render("subscriptions/secret.html", subscription=subscription, secret=secret)


@blueprint.post("/subscriptions/<subscription_id>/rotate-secret")
@requires("admin")
@in_portal
def rotate(subscription_id: str) -> Response:
    """Create a new signing secret and show it."""
    id_ = read_id(subscription_id, "subscription")
    seconds = request.form.get("overlap_seconds", _USUAL_OVERLAP)
    if seconds not in _OVERLAPS:
        fault = InvalidInputError("overlap_seconds", "Choose when the old secret stops.")
        return _confirmation(id_, "rotate-secret", fault=fault)
    overlap = timedelta(seconds=int(seconds))
    with acting("subscription.rotate_secret", id_) as (conn, actor):
        subscription, secret = subscriptions.rotate_secret(
            conn, runtime().endpoint_keyring, id_, overlap=overlap, actor=actor
        )
    return render(
        "subscriptions/secret.html",
        subscription=subscription,
        secret=secret,
        stops=_OVERLAPS[seconds],
    )


@blueprint.post("/subscriptions/<subscription_id>/<any('revoke-secret', remove):name>")
@requires("admin")
@in_portal
def administer(subscription_id: str, name: str) -> BaseResponse:
    """Revoke a subscription's old secrets, or remove the subscription."""
    id_ = read_id(subscription_id, "subscription")
    with acting(f"subscription.{name.replace('-', '_')}", id_) as (conn, actor):
        if name == "remove":
            subscriptions.remove_subscription(conn, id_, actor=actor)
        else:
            subscriptions.revoke_secret(conn, id_, actor=actor)
    return go(url_for(".show", subscription_id=id_))


def _confirmation(id_: UUID, name: str, *, fault: InvalidInputError | None = None) -> Response:
    action = next((each for each in actions.OF_SUBSCRIPTIONS if each.name == name), None)
    if action is None:
        abort(404)
    if not g.actor.role.may(action.role):
        raise Forbidden(f"This needs the role {action.role}.")
    found = subscriptions.get_subscription(connection(), id_)
    standing = backlog.read_backlog(connection(), id_, tenant=g.actor.tenant, counts_dead=False)
    return render(
        "subscriptions/confirm.html",
        status=422 if fault else 200,
        subscription=found,
        action=action,
        standing=standing,
        faults={fault.field: str(fault)} if fault else {},
        overlaps=_OVERLAPS,
        usual_overlap=_USUAL_OVERLAP,
        reason=request.form.get("reason", ""),
    )


# Creating and editing


@blueprint.get("/subscriptions/new")
@requires("admin")
@in_portal
def new() -> Response:
    """Show the form for a new subscription."""
    return _form({"tenant": request.args.get("tenant", "")})


@blueprint.post("/subscriptions")
@requires("admin")
@in_portal
def add() -> Response:
    """Create a subscription and show its secret."""
    try:
        spec = read_spec(_changed({}), actions.endpoint_rules())
        with acting("subscription.add") as (conn, actor):
            picker.confirm_unknown(spec.terms.event_types)
            # Reloading the page that shows the secret submits the form again.
            if is_portal() and subscriptions.find_duplicate(conn, runtime().endpoint_keyring, spec):
                message = "You already have this endpoint. To add it again, give it another name."
                return _form(request.form, fault=InvalidInputError("url", message))
            actions.reserve_endpoint(conn)
            added, secret = subscriptions.add_subscription(
                conn, runtime().endpoint_keyring, spec, actor=actor
            )
    except InvalidInputError as error:
        return _form(request.form, fault=error)
    return render(
        "subscriptions/secret.html", subscription=added, secret=secret, is_new=True, status=201
    )


@blueprint.get("/subscriptions/<subscription_id>/edit")
@requires("admin")
@in_portal
def edit(subscription_id: str) -> Response:
    """Show the edit form."""
    subscription = subscriptions.get_subscription(
        connection(), read_id(subscription_id, "subscription")
    )
    return _form(_form_values(subscription), id_=subscription.id)


@blueprint.post("/subscriptions/<subscription_id>/update")
@requires("admin")
@in_portal
def change(subscription_id: str) -> BaseResponse:
    """Update only the fields that the user changed."""
    id_ = read_id(subscription_id, "subscription")
    try:
        with acting("subscription.update", id_) as (conn, actor):
            current = subscriptions.lock_subscription(conn, id_)
            rules = actions.endpoint_rules()
            changes = read_change(_changed(_form_values(current)), current, rules)
            picker.confirm_unknown(changes.terms.event_types, saved=current.event_types)
            subscriptions.update_subscription(
                conn, runtime().endpoint_keyring, id_, changes, actor=actor
            )
    except InvalidInputError as error:
        return _form(request.form, id_=id_, fault=error)
    return go(url_for(".show", subscription_id=id_))


def _form(
    given: Mapping[str, str], *, id_: UUID | None = None, fault: InvalidInputError | None = None
) -> Response:
    stored = select(SubscriptionRow.tenant).where(SubscriptionRow.id == id_)
    return render(
        "subscriptions/form.html",
        status=422 if fault else 200,
        id=id_,
        given=given,
        fixed_tenant=g.actor.tenant or (id_ and db.session.scalar(stored)),
        faults={fault.field: str(fault)} if fault else {},
        schemes=signing.SCHEMES,
        presets=list(PRESETS),
    )


def _form_values(found: Subscription) -> Mapping[str, str]:
    """Return a subscription's form values, with the URL masked outside the portal."""
    url = (is_portal() and whole_url(found.id)) or found.endpoint_masked
    rate = found.rate_limit_per_second
    return {
        "name": "" if is_portal() and found.name == _default_name(url) else found.name,
        "url": url,
        "event_types": " ".join(found.event_types),
        "signature_scheme": found.signature_scheme,
        "signature_header": found.signature_header or "",
        "retry_preset": found.retry_preset or "",
        "max_attempts": str(found.max_attempts),
        "rate_limit_per_second": "" if rate is None else f"{rate:g}",
        "max_in_flight": str(found.max_in_flight or ""),
        "ordered": "1" if found.ordered else "",
    }


def _changed(shown: Mapping[str, str]) -> dict[str, Any]:
    """Return the submitted fields that differ from ``shown``. Cleared ones reset to defaults."""
    given = {name: request.form.get(name, "").strip() for name in ("name", "url", *_ADVANCED)}
    given["event_types"] = picker.read_patterns(shown.get("event_types", ""))
    if is_portal() and not given["name"]:
        given["name"] = _default_name(given["url"])
    fields: dict[str, Any] = {"name": given["name"]}
    for name in ("url", "event_types", *(() if is_portal() else _ADVANCED)):
        if given[name] != shown.get(name, ""):
            fields[name] = form_value(name, given[name])
    if tenant := own_tenant(request.form.get("tenant") or None):  # ids are never trimmed
        fields["tenant"] = tenant
    return fields


def _default_name(url: str) -> str:
    """Return the host of a URL that may yet turn out to be invalid."""
    host = re.search(r"://([a-z0-9._-]{1,120})", url.lower())
    return host[1] if host else "endpoint"


def form_value(name: str, text: str) -> object:
    """Convert a form field to the type that the API takes."""
    if name == "ordered":
        return bool(text)
    if not text:
        return None
    if name == "event_types":
        return text.replace(",", " ").split()
    if name in _NUMBERS and re.fullmatch(r"[0-9]{1,9}(\.[0-9]{1,9})?", text):
        return float(text) if "." in text else int(text)
    return text  # an invalid number is rejected later, with its field name

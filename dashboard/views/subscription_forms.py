"""What can be done to a subscription, and asks first."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Any, Final
from uuid import UUID

from flask import Response, abort, g, request, url_for
from psycopg import Connection
from werkzeug.exceptions import Forbidden
from werkzeug.wrappers import Response as BaseResponse

from fencepost.dashboard import actions
from fencepost.dashboard.acting import acting
from fencepost.dashboard.auth import requires
from fencepost.dashboard.database import connection
from fencepost.dashboard.htmx import go, render
from fencepost.dashboard.names import read_id
from fencepost.dashboard.runtime import runtime
from fencepost.dashboard.views.subscriptions import blueprint
from fencepost.deliveries import retry
from fencepost.deliveries.models import Subscription
from fencepost.errors import InvalidInputError
from fencepost.store import subscriptions
from fencepost.store.backlog import read_standing
from fencepost.store.publishing import publish_test
from fencepost.subscriptions import signing
from fencepost.subscriptions.spec import read_change, read_spec


@blueprint.get("/subscriptions/<subscription_id>/confirm/<name>")
@requires("operator")
def confirm(subscription_id: str, name: str) -> Response:
    """Ask before something is done to it."""
    return _ask(read_id(subscription_id, "subscription"), name)


@blueprint.post("/subscriptions/<subscription_id>/<any(pause, resume, test):name>")
@requires("operator")
def act(subscription_id: str, name: str) -> BaseResponse:
    """Pause it, resume it, or send it a test event, and show what came of it."""
    id_ = read_id(subscription_id, "subscription")
    try:
        with acting(f"subscription.{name}", id_) as (conn, actor):
            event_id = _OPERATE[name](conn, id_, actor)
    except InvalidInputError as error:
        return _ask(id_, name, faults={error.field: str(error)}, status=422)
    if event_id is not None:
        return go(url_for("events.show", event_id=event_id))
    return go(url_for(".show", subscription_id=id_))


@blueprint.post("/subscriptions/<subscription_id>/rotate-secret")
@requires("admin")
def rotate(subscription_id: str) -> Response:
    """Make a new secret, and show it this once."""
    id_ = read_id(subscription_id, "subscription")
    with acting("subscription.rotate_secret", id_) as (conn, actor):
        found, secret = subscriptions.rotate_secret(
            conn, runtime().endpoint_keyring, id_, actor=actor
        )
    return render("subscriptions/secret.html", subscription=found, secret=secret, is_new=False)


@blueprint.post("/subscriptions/<subscription_id>/<any('revoke-secret', remove):name>")
@requires("admin")
def administer(subscription_id: str, name: str) -> BaseResponse:
    """End its old secrets, or the subscription itself."""
    id_ = read_id(subscription_id, "subscription")
    with acting(f"subscription.{name.replace('-', '_')}", id_) as (conn, actor):
        if name == "remove":
            subscriptions.remove_subscription(conn, id_, actor=actor)
        else:
            subscriptions.revoke_secret(conn, id_, actor=actor)
    return go(url_for(".show", subscription_id=id_))


def _pause(conn: Connection[Any], id_: UUID, actor: str) -> None:
    reason = request.form.get("reason", "").strip() or None
    subscriptions.pause_subscription(conn, id_, reason=reason, actor=actor)


def _resume(conn: Connection[Any], id_: UUID, actor: str) -> None:
    subscriptions.resume_subscription(conn, id_, actor=actor)


def _test(conn: Connection[Any], id_: UUID, actor: str) -> UUID:
    return publish_test(conn, id_, producer=runtime().producer(), actor=actor)


_OPERATE: Final[Mapping[str, Callable[[Connection[Any], UUID, str], UUID | None]]] = (
    MappingProxyType({"pause": _pause, "resume": _resume, "test": _test})
)


def _ask(
    id_: UUID, name: str, *, faults: Mapping[str, str] | None = None, status: int = 200
) -> Response:
    action = next((each for each in actions.OF_SUBSCRIPTIONS if each.name == name), None)
    if action is None:
        abort(404)
    if not g.actor.role.may(action.role):
        raise Forbidden(f"This needs the role {action.role}.")
    found = subscriptions.get_subscription(connection(), id_)
    standing = read_standing(connection(), id_)
    return render(
        "subscriptions/confirm.html",
        status=status,
        subscription=found,
        action=action,
        standing=standing,
        faults=faults,
        reason=request.form.get("reason", ""),
    )


# Adding a subscription, and changing one: the same form.

_FIELDS: Final = (
    "event_types", "signature_scheme", "signature_header", "retry_preset", "max_attempts",
    "rate_limit_per_second", "max_in_flight", "ordered",
)  # fmt: skip
"""Besides the name and the URL, which are always given."""
_NUMBERS: Final = frozenset({"max_attempts", "rate_limit_per_second", "max_in_flight"})


@blueprint.get("/subscriptions/new")
@requires("admin")
def new() -> Response:
    """Show the form for a new one."""
    return _form({})


@blueprint.post("/subscriptions")
@requires("admin")
def add() -> Response:
    """Add it, and show its secret this once."""
    try:
        spec = read_spec(_changed({}), runtime().settings.endpoint_rules)
        with acting("subscription.add") as (conn, actor):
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
def edit(subscription_id: str) -> Response:
    """Show the form with what it is now."""
    found = subscriptions.get_subscription(connection(), read_id(subscription_id, "subscription"))
    return _form(_shown(found), id_=found.id)


@blueprint.post("/subscriptions/<subscription_id>/update")
@requires("admin")
def change(subscription_id: str) -> BaseResponse:
    """Change what the form changed, and nothing else."""
    id_ = read_id(subscription_id, "subscription")
    try:
        with acting("subscription.update", id_) as (conn, actor):
            was = subscriptions.lock_subscription(conn, id_)
            rules = runtime().settings.endpoint_rules
            wanted = read_change(_changed(_shown(was)), was, rules)
            subscriptions.update_subscription(
                conn, runtime().endpoint_keyring, id_, wanted, actor=actor
            )
    except InvalidInputError as error:
        return _form(request.form, id_=id_, fault=error)
    return go(url_for(".show", subscription_id=id_))


def _form(
    given: Mapping[str, str], *, id_: UUID | None = None, fault: InvalidInputError | None = None
) -> Response:
    return render(
        "subscriptions/form.html",
        status=422 if fault else 200,
        id=id_,
        given=given,
        faults={fault.field: str(fault)} if fault else {},
        schemes=signing.SCHEMES,
        presets=list(retry.PRESETS),
    )


def _shown(found: Subscription) -> Mapping[str, str]:
    """Write a subscription's fields as the form has them; its URL is masked."""
    rate = found.rate_limit_per_second
    return {
        "name": found.name,
        "url": found.endpoint_masked,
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
    """Read what differs from what the form showed; what was emptied gets its default."""
    given = {name: request.form.get(name, "").strip() for name in ("name", "url", *_FIELDS)}
    fields: dict[str, Any] = {"name": given["name"], "url": given["url"]}
    for name in _FIELDS:
        if given[name] != shown.get(name, ""):
            fields[name] = _value(name, given[name])
    return fields


def _value(name: str, text: str) -> object:
    if name == "ordered":
        return bool(text)
    if not text:
        return None
    if name == "event_types":
        return text.replace(",", " ").split()
    if name in _NUMBERS and re.fullmatch(r"[0-9]{1,9}(\.[0-9]{1,9})?", text):
        return float(text) if "." in text else int(text)
    return text  # and a number that is none is refused by its name

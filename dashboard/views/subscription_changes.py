"""The forms that add, change and test a subscription."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta
from fnmatch import fnmatchcase
from typing import Final
from uuid import UUID

from flask import Response, abort, g, request, url_for
from werkzeug.exceptions import Forbidden
from werkzeug.wrappers import Response as BaseResponse

from fencepost import operations as ops
from fencepost.dashboard.auth import in_portal, requires
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.database import connection
from fencepost.dashboard.runtime import is_portal, runtime
from fencepost.dashboard.ui import actions, picker, stale_forms
from fencepost.dashboard.ui import subscription_form as form
from fencepost.dashboard.ui.exchange import read_content
from fencepost.dashboard.ui.htmx import go, render
from fencepost.dashboard.ui.names import read_id
from fencepost.dashboard.views.subscriptions import blueprint
from fencepost.deliveries.retry import PRESETS
from fencepost.errors import InvalidInputError
from fencepost.models import Event, Subscription
from fencepost.store.configuration import subscriptions
from fencepost.store.history.event_log import EventFilter
from fencepost.store.sending.bodies import Trial
from fencepost.store.statistics import backlog
from fencepost.subscriptions import signing
from fencepost.subscriptions.options import Terms

_OVERLAPS: Final = {"0": "now", "3600": "in an hour", "86400": "in a day"}
_MAX_EVENTS_SAMPLED: Final = 25
_DEFAULT_OVERLAP: Final = f"{signing.OVERLAP.total_seconds():.0f}"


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
    """Pause a subscription or turn it off, or resume it."""
    id_ = read_id(subscription_id, "subscription")
    is_off = bool(request.form.get("off"))
    try:
        if name == "resume":
            discard = request.form.get("waiting") == "discard"
            ops.pauses.resume_subscription(ctx, id_, discard=discard)
        else:
            stop = subscriptions.turn_off if is_off else subscriptions.pause_subscription
            with ctx.acting("subscription.pause", id_) as (conn, actor):
                stop(conn, id_, reason=request.form.get("reason", "").strip() or None, actor=actor)
    except InvalidInputError as error:
        return _confirmation(id_, "turn-off" if is_off else name, fault=error)
    return go(url_for(".show", subscription_id=id_))


@blueprint.post("/subscriptions/<subscription_id>/test")
@requires("operator")
@in_portal
def send_test(subscription_id: str) -> BaseResponse:
    """Send a test event, and go to its result."""
    id_ = read_id(subscription_id, "subscription")
    try:
        event_id = ops.subscriptions.send_test(ctx, id_, request.form.get("event_type") or None)
    except InvalidInputError as error:
        return _confirmation(id_, "test", fault=error)
    return go(url_for(".test_result", subscription_id=id_, event_id=event_id))


@blueprint.post("/subscriptions/<subscription_id>/reveal-secret")
@requires("admin")
@in_portal
def reveal(subscription_id: str) -> Response:
    """Show the signing secret, after recording the access in the audit log."""
    id_ = read_id(subscription_id, "subscription")
    with ctx.acting("subscription.reveal_secret", id_) as (conn, actor):
        subscription, secret = subscriptions.reveal_secret(
            conn, runtime().endpoint_keyring, id_, actor=actor
        )
    return render(
        "subscriptions/secret.html",
        subscription=subscription,
        secret=secret,
        stops_at=subscriptions.read_overlap_end(connection(), id_),
    )


@blueprint.post("/subscriptions/<subscription_id>/rotate-secret")
@requires("admin")
@in_portal
def rotate(subscription_id: str) -> Response:
    """Create a new signing secret and show it."""
    id_ = read_id(subscription_id, "subscription")
    seconds = request.form.get("overlap_seconds", _DEFAULT_OVERLAP)
    if seconds not in _OVERLAPS:
        fault = InvalidInputError("overlap_seconds", "Choose when the old secret stops.")
        return _confirmation(id_, "rotate-secret", fault=fault)
    given = request.form.get("secret", "").strip() or None
    try:
        subscription, secret = ops.subscriptions.rotate_secret(
            ctx, id_, timedelta(seconds=int(seconds)), secret=given
        )
    except InvalidInputError as error:
        return _confirmation(id_, "rotate-secret", fault=error)
    return render(
        "subscriptions/secret.html",
        subscription=subscription,
        secret=secret,
        stops=_OVERLAPS[seconds],
        stops_at=subscriptions.read_overlap_end(connection(), id_),
    )


@blueprint.post("/subscriptions/<subscription_id>/<any('revoke-secret', remove):name>")
@requires("admin")
@in_portal
def administer(subscription_id: str, name: str) -> BaseResponse:
    """Revoke a subscription's old secrets, or remove the subscription."""
    id_ = read_id(subscription_id, "subscription")
    with ctx.acting(f"subscription.{name.replace('-', '_')}", id_) as (conn, actor):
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
    standing = ops.statistics.read(
        ctx, backlog.read_backlog, id_, tenant=g.actor.tenant, counts_dead=False
    )
    waiting = None
    if name == "resume":
        waiting = ops.pauses.read_waiting(ctx, ops.pauses.of_subscription(id_))
    return render(
        "subscriptions/confirm.html",
        status=422 if fault else 200,
        subscription=found,
        action=actions.worded_for(found, action),
        standing=standing,
        waiting=waiting,
        faults={fault.field: str(fault)} if fault else {},
        overlaps=_OVERLAPS,
        usual_overlap=_DEFAULT_OVERLAP,
        reason=request.form.get("reason", ""),
    )


# Creating and editing


@blueprint.get("/subscriptions/new")
@requires("admin")
@in_portal
def new() -> Response:
    """Show the form for a new subscription."""
    return _form()


@blueprint.post("/subscriptions")
@requires("admin")
@in_portal
def add() -> Response:
    """Create a subscription and show its secret, or only try its expressions."""
    if "try" in request.form:
        return _try(None)
    try:
        added, secret = ops.subscriptions.add(ctx, form.read_fields(), review=_confirm_types)
    except ops.subscriptions.DuplicateError as error:
        return _form(fault=InvalidInputError("url", str(error)))
    except InvalidInputError as error:
        return _form(fault=error)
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
    return _form(subscription)


@blueprint.post("/subscriptions/<subscription_id>/update")
@requires("admin")
@in_portal
def change(subscription_id: str) -> BaseResponse:
    """Update only the fields that the user changed, or only try the expressions."""
    id_ = read_id(subscription_id, "subscription")
    if "try" in request.form:
        return _try(subscriptions.get_subscription(connection(), id_))
    try:
        fields = form.read_fields(subscriptions.get_subscription(connection(), id_))
        ops.subscriptions.update(ctx, id_, fields, review=_confirm_types)
    except InvalidInputError as error:
        return _form(subscriptions.get_subscription(connection(), id_), fault=error)
    return go(url_for(".show", subscription_id=id_, tab=None if is_portal() else "settings"))


def _confirm_types(terms: Terms, old: Subscription | None) -> None:
    picker.confirm_unknown(terms.event_types, saved=old.event_types if old else ())


def _try(current: Subscription | None) -> Response:
    """Show the form again with its filter and transformation tried on past events, unsaved."""
    typed = form.read_typed()
    fields = {
        "event_types": picker.read_patterns().split(),
        "tenant": (current and current.tenant) or typed.get("tenant") or None,
        "filter": typed.get("filter"),
        "transform_content_type": typed.get("transform_content_type", "").strip(),
    }
    try:
        trials = ops.subscriptions.try_expressions(
            ctx, fields | {"transform": form.choose_transform(typed)}
        )
    except InvalidInputError as error:
        return _form(current, fault=error)
    return _form(current, trials=trials)


def _form(
    current: Subscription | None = None,
    *,
    fault: InvalidInputError | None = None,
    trials: Sequence[Trial] | None = None,
) -> Response:
    """Render the form with what was just submitted, or else with the saved values."""
    saved = form.show_values(current) if current else {}
    if request.method == "POST":
        given = form.read_typed()
    else:
        given = saved or form.show_defaults() | {"tenant": request.args.get("tenant", "")}
    return render(
        "subscriptions/form.html",
        status=422 if fault else 200,
        current=current,
        given=given,
        was=stale_forms.stamp(form.watched(current, saved)) if current else "",
        inputs=form.list_inputs(),
        options_of=form.list_options,
        fixed_tenant=g.actor.tenant or (current and current.tenant),
        faults=form.locate(fault) if fault else {},
        schemes=ops.subscriptions.customer_schemes(ctx, current)
        if is_portal()
        else signing.SCHEMES,
        usual_scheme=ctx.settings.conventions.scheme,
        presets=list(PRESETS),
        usual_deadline=runtime().settings.deadline_seconds,
        trials=trials,
        sample=_find_sample(given.get("event_types", "").split()),
        read_content=read_content,
    )


def _find_sample(patterns: Sequence[str]) -> Event | None:
    """Return a customer's newest event of these types, to write a filter against."""
    if not is_portal():
        return None
    chosen = request.form.getlist("picked") + list(patterns) or ["*"]
    for logged in ops.event_log.list_page(ctx, EventFilter(), limit=_MAX_EVENTS_SAMPLED).rows:
        event = logged.event
        is_real = event.only_subscription_id is None and not event.erased_at
        if is_real and any(fnmatchcase(event.event_type, each) for each in chosen):
            return event
    return None

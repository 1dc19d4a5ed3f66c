"""The forms that add, change and test a subscription."""

from collections.abc import Sequence
from datetime import datetime, timedelta
from fnmatch import fnmatchcase
from typing import Any, Final
from uuid import UUID

from flask import Response, abort, g, request, url_for
from werkzeug.exceptions import Forbidden
from werkzeug.wrappers import Response as BaseResponse

from fencepost import operations as ops
from fencepost.dashboard.auth import also_in_portal, requires_role
from fencepost.dashboard.context import ctx
from fencepost.dashboard.runtime import is_portal_request
from fencepost.dashboard.ui import actions, picker, stale_forms
from fencepost.dashboard.ui import subscription_form as form
from fencepost.dashboard.ui.confirming import read_shown
from fencepost.dashboard.ui.errors import http_status_for_error
from fencepost.dashboard.ui.exchange import prepare_body_for_display
from fencepost.dashboard.ui.htmx import redirect_after_post, render_page_or_fragment
from fencepost.dashboard.ui.names import parse_path_id
from fencepost.dashboard.ui.refusals import REFUSALS, faults_of
from fencepost.dashboard.ui.tenant_field import read_tenant_field
from fencepost.dashboard.views.subscriptions import blueprint
from fencepost.deliveries.retry import RETRY_PRESETS
from fencepost.errors import FencepostError, InvalidInputError
from fencepost.models import Event, Subscription
from fencepost.operations.accounts import MoreThanShownError
from fencepost.store.configuration import subscriptions
from fencepost.store.configuration.secrets import read_old_secrets_expiry
from fencepost.store.configuration.tenants import is_tenant_paused
from fencepost.store.history.event_log import EventListFilter
from fencepost.store.rows import read_database_time
from fencepost.store.sending.bodies import ExpressionTrialResult
from fencepost.store.statistics import backlog
from fencepost.subscriptions import signing
from fencepost.subscriptions.options import SubscriptionOptions
from fencepost.subscriptions.urls import url_warnings

_SECRET_OVERLAP_CHOICES: Final = {"0": "now", "3600": "in an hour", "86400": "in a day"}
_MAX_EVENTS_SCANNED_FOR_SAMPLE: Final = 25
_DEFAULT_SECRET_OVERLAP_SECONDS: Final = f"{signing.DEFAULT_ROTATION_OVERLAP.total_seconds():.0f}"


@blueprint.get("/subscriptions/<subscription_id>/confirm/<name>")
@requires_role("operator")
@also_in_portal
def confirm_action(subscription_id: str, name: str) -> Response:
    """Ask for confirmation of an action on a subscription."""
    return _render_action_confirmation(parse_path_id(subscription_id, "subscription"), name)


@blueprint.post("/subscriptions/<subscription_id>/<any(pause, resume):name>")
@requires_role("operator")
@also_in_portal
def pause_or_resume(subscription_id: str, name: str) -> BaseResponse:
    """Pause a subscription or turn it off, or resume it."""
    id_ = parse_path_id(subscription_id, "subscription")
    is_off = bool(request.form.get("off"))
    try:
        if name == "resume":
            discard = request.form.get("waiting") == "discard"
            ops.pauses.resume_subscription(ctx, id_, discard=discard, shown=read_shown())
        else:
            reason = request.form.get("reason", "").strip() or None
            ops.pauses.stop_subscription(ctx, id_, off=is_off, reason=reason)
    except MoreThanShownError:
        return _render_action_confirmation(id_, name, until=read_database_time(ctx.conn))
    except InvalidInputError as error:
        action_name = "turn-off" if is_off else name
        return _render_action_confirmation(id_, action_name, fault=error)
    return redirect_after_post(url_for(".show", subscription_id=id_))


@blueprint.post("/subscriptions/<subscription_id>/test")
@requires_role("operator")
@also_in_portal
def send_test(subscription_id: str) -> BaseResponse:
    """Send a test event, and redirect to its result."""
    id_ = parse_path_id(subscription_id, "subscription")
    try:
        event_id = ops.subscriptions.send_test_event(
            ctx, id_, request.form.get("event_type") or None
        )
    except InvalidInputError as error:
        return _render_action_confirmation(id_, "test", fault=error)
    return redirect_after_post(url_for(".test_result", subscription_id=id_, event_id=event_id))


@blueprint.post("/subscriptions/<subscription_id>/reveal-secret")
@requires_role("admin")
@also_in_portal
def reveal_secret(subscription_id: str) -> Response:
    """Show the signing secret, after recording the access in the audit log."""
    id_ = parse_path_id(subscription_id, "subscription")
    sub, secret, stops_at = ops.subscriptions.reveal_secret(ctx, id_)
    return render_page_or_fragment(
        "subscriptions/secret.html", subscription=sub, secret=secret, stops_at=stops_at
    )


@blueprint.post("/subscriptions/<subscription_id>/rotate-secret")
@requires_role("admin")
@also_in_portal
def rotate_secret(subscription_id: str) -> Response:
    """Create a new signing secret and show it."""
    id_ = parse_path_id(subscription_id, "subscription")
    seconds = request.form.get("overlap_seconds", _DEFAULT_SECRET_OVERLAP_SECONDS)
    if seconds not in _SECRET_OVERLAP_CHOICES:
        fault = InvalidInputError("overlap_seconds", "Choose when the old secret stops.")
        return _render_action_confirmation(id_, "rotate-secret", fault=fault)
    typed_secret = request.form.get("secret", "").strip() or None
    try:
        subscription, secret = ops.subscriptions.rotate_signing_secret(
            ctx, id_, timedelta(seconds=int(seconds)), secret=typed_secret
        )
    except InvalidInputError as error:
        return _render_action_confirmation(id_, "rotate-secret", fault=error)
    return render_page_or_fragment(
        "subscriptions/secret.html",
        subscription=subscription,
        secret=secret,
        # A typed secret may be one that it has already, and then no overlap begins.
        stops=None if typed_secret else _SECRET_OVERLAP_CHOICES[seconds],
        stops_at=read_old_secrets_expiry(ctx.conn, id_),
    )


@blueprint.post("/subscriptions/<subscription_id>/<any('revoke-secret', remove):name>")
@requires_role("admin")
@also_in_portal
def revoke_secrets_or_remove(subscription_id: str, name: str) -> BaseResponse:
    """Revoke a subscription's old secrets, or remove the subscription."""
    id_ = parse_path_id(subscription_id, "subscription")
    if name == "remove":
        ops.pauses.remove_subscription(ctx, id_)
    else:
        ops.subscriptions.revoke_old_secrets(ctx, id_)
    return redirect_after_post(url_for(".show", subscription_id=id_))


def _render_action_confirmation(
    id_: UUID, name: str, *, fault: InvalidInputError | None = None, until: datetime | None = None
) -> Response:
    """Render the question. With ``until``, it asks again about the events from before then."""
    action = next((each for each in actions.SUBSCRIPTION_ACTION_BUTTONS if each.name == name), None)
    if action is None:
        abort(404)
    if not g.actor.role.is_at_least(action.role):
        raise Forbidden(f"This needs the role {action.role}.")
    subscription = subscriptions.get_subscription(ctx.conn, id_)
    if name != "test":
        subscriptions.refuse_managed_to_tenant(ctx.conn, subscription)
    allowance = ops.plans.read_allowance(ctx)
    if name in {"resume", "pause"} and (why := allowance.why_not_turn_on(subscription)):
        return _render_plan_limit(subscription.name, why)
    current_backlog = backlog.read_backlog(ctx.conn, id_, tenant=g.actor.tenant, counts_dead=False)
    waiting = None
    if name == "resume":
        waiting = ops.pauses.count_paused_by_subscription(ctx, subscription, until)
    return render_page_or_fragment(
        "subscriptions/confirm.html",
        status=422 if fault or until else 200,
        until=until,
        allowance=allowance,
        is_tenant_paused=waiting and is_tenant_paused(ctx.conn, subscription.tenant),
        subscription=subscription,
        action=actions.reword_action_for_subscription(subscription, action),
        standing=current_backlog,
        loss=ops.losses.describe_removal(ctx, [subscription]) if name == "remove" else None,
        waiting=waiting,
        faults=faults_of(fault) if fault else {},
        overlaps=_SECRET_OVERLAP_CHOICES,
        usual_overlap=_DEFAULT_SECRET_OVERLAP_SECONDS,
        reason=request.form.get("reason", ""),
    )


def _render_plan_limit(title: str, why: str) -> Response:
    return render_page_or_fragment("subscriptions/plan_limit.html", title=title, why=why)


# Creating and editing


@blueprint.get("/subscriptions/new")
@requires_role("admin")
@also_in_portal
def new() -> Response:
    """Show the form for a new subscription."""
    if why := ops.plans.read_allowance(ctx).why_not_add:
        return _render_plan_limit("Add an endpoint", why)
    return _render_subscription_form()


@blueprint.post("/subscriptions")
@requires_role("admin")
@also_in_portal
def add() -> Response:
    """Create a subscription and show its secret, or only preview its filter and transformation."""
    if "try" in request.form:
        return _preview_filter_and_transform(None)
    try:
        subscription, secret = ops.subscriptions.create_subscription(
            ctx, form.read_changed_fields(), review=_reject_unknown_types_once
        )
    except ops.subscriptions.DuplicateSubscriptionError as error:
        return _render_subscription_form(fault=InvalidInputError("url", str(error)))
    except REFUSALS as error:
        return _render_subscription_form(fault=error)
    return render_page_or_fragment(
        "subscriptions/secret.html",
        subscription=subscription,
        secret=secret,
        is_new=True,
        url_warnings=url_warnings(request.form.get("url")),
        status=201,
    )


@blueprint.get("/subscriptions/<subscription_id>/edit")
@requires_role("admin")
@also_in_portal
def edit(subscription_id: str) -> Response:
    """Show the edit form."""
    id_ = parse_path_id(subscription_id, "subscription")
    return _render_subscription_form(subscriptions.get_subscription(ctx.conn, id_))


@blueprint.post("/subscriptions/<subscription_id>/update")
@requires_role("admin")
@also_in_portal
def save_changes(subscription_id: str) -> BaseResponse:
    """Save the fields that the user changed, or only preview the filter and transformation."""
    id_ = parse_path_id(subscription_id, "subscription")
    if "try" in request.form:
        return _preview_filter_and_transform(subscriptions.get_subscription(ctx.conn, id_))
    try:
        fields = form.read_changed_fields(subscriptions.get_subscription(ctx.conn, id_))
        ops.subscriptions.edit_subscription(
            ctx, id_, fields, merge=_unless_stale, review=_reject_unknown_types_once
        )
    except REFUSALS as error:
        return _render_subscription_form(subscriptions.get_subscription(ctx.conn, id_), fault=error)
    tab = None if is_portal_request() else "settings"
    return redirect_after_post(url_for(".show", subscription_id=id_, tab=tab))


def _unless_stale(fields: dict[str, Any], locked: Subscription) -> dict[str, Any]:
    """Check again, since another save may have committed while the fields were validated."""
    form.refuse_if_stale(locked)
    if "backoff_cap_seconds" in fields:  # the form has no input for it, and only keeps it
        return fields | {"backoff_cap_seconds": locked.backoff_cap_seconds}
    return fields


def _reject_unknown_types_once(options: SubscriptionOptions, old: Subscription | None) -> None:
    picker.reject_unknown_patterns_once(options.event_types, saved=old.event_types if old else ())


def _preview_filter_and_transform(current: Subscription | None) -> Response:
    """Show the form again with its filter and transformation tried on past events, unsaved."""
    submitted = form.read_submitted_form_values()
    fields: dict[str, Any] = {
        "event_types": picker.read_submitted_patterns().split(),
        "filter": submitted.get("filter"),
        "transform_content_type": submitted.get("transform_content_type", "").strip(),
    }
    try:
        fields["tenant"] = (current and current.tenant) or read_tenant_field(may_create=False)
        trials = ops.subscriptions.preview_filter_and_transform(
            ctx, fields | {"transform": form.read_chosen_transform(submitted)}
        )
    except InvalidInputError as error:
        return _render_subscription_form(current, fault=error)
    return _render_subscription_form(current, trials=trials)


def _render_subscription_form(
    current: Subscription | None = None,
    *,
    fault: FencepostError | None = None,
    trials: Sequence[ExpressionTrialResult] | None = None,
) -> Response:
    """Render the form with what was just submitted, or else with the saved values."""
    if current:
        subscriptions.refuse_managed_to_tenant(ctx.conn, current)
    saved = form.saved_form_values(current) if current else {}
    if request.method == "POST":
        values = form.read_submitted_form_values()
    elif saved:
        values = saved
    else:
        values = form.default_form_values() | {"tenant": request.args.get("tenant", "")}
    hashes = ""
    if current:
        hashes = stale_forms.original_value_hashes(form.values_for_stale_check(current, saved))
    schemes: Sequence[str] = signing.SIGNATURE_SCHEMES
    if is_portal_request():
        schemes = ops.subscriptions.customer_signature_schemes(ctx, current)
    return render_page_or_fragment(
        "subscriptions/form.html",
        status=http_status_for_error(fault) if fault else 200,
        current=current,
        given=values,
        was=hashes,
        inputs=form.inputs_with_inline_errors(),
        options_of=form.options_in_form_section,
        fixed_tenant=g.actor.tenant or (current and current.tenant),
        faults=form.error_message_by_input(fault) if fault else {},
        schemes=schemes,
        usual=form.default_form_values(),
        usual_scheme=ctx.settings.conventions.default_signature_scheme,
        presets=list(RETRY_PRESETS),
        usual_deadline=ctx.settings.deadline_seconds,
        trials=trials,
        sample=_find_sample_event(values.get("event_types", "").split()),
        read_content=prepare_body_for_display,
    )


def _find_sample_event(patterns: Sequence[str]) -> Event | None:
    """Return a customer's newest event of these types, to write a filter against."""
    if not is_portal_request():
        return None
    all_patterns = [*request.form.getlist("picked"), *patterns] or ["*"]
    page = ops.event_log.list_event_page(
        ctx, EventListFilter(), limit=_MAX_EVENTS_SCANNED_FOR_SAMPLE
    )
    for entry in page.rows:
        event = entry.event
        is_real = event.only_subscription_id is None and not event.erased_at
        if is_real and any(fnmatchcase(event.event_type, pattern) for pattern in all_patterns):
            return event
    return None

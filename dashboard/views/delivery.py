"""``/deliveries/<id>``: a delivery's timeline, attempts, payload and actions."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any, Final
from uuid import UUID

from flask import Response, abort, current_app, g, jsonify, request, url_for
from jinja2.environment import TemplateModule
from werkzeug.wrappers import Response as BaseResponse

from fencepost import operations as ops
from fencepost.dashboard.auth import also_in_portal, portal_only, requires_role
from fencepost.dashboard.charts import waterfall
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.database import current_request_connection
from fencepost.dashboard.runtime import is_portal_request
from fencepost.dashboard.ui import actions
from fencepost.dashboard.ui.aftermath import read_aftermath
from fencepost.dashboard.ui.exchange import HttpExchange, build_http_exchange
from fencepost.dashboard.ui.export import csv_download_response
from fencepost.dashboard.ui.htmx import (
    is_htmx_fragment_request,
    redirect_after_post,
    render_block_or_304,
    render_page_or_fragment,
)
from fencepost.dashboard.ui.names import (
    parse_attempt_number,
    parse_path_id,
    read_enum_query_param,
)
from fencepost.dashboard.ui.payloads import download_payload_or_body, read_payload_context
from fencepost.dashboard.ui.presentation import format_time_to_millisecond
from fencepost.dashboard.ui.revealing import (
    read_failure_hint,
    read_response_excerpt,
    read_response_if_permitted,
)
from fencepost.dashboard.views.deliveries import blueprint
from fencepost.deliveries import customer_wording, explanation
from fencepost.errors import (
    ConflictError,
    InvalidInputError,
    NotFoundError,
)
from fencepost.models import ErrorClass
from fencepost.shapes import convert
from fencepost.spreadsheets import format_csv_lines
from fencepost.store.history import timelines
from fencepost.store.history.deliveries import get_delivery, read_trail
from fencepost.store.history.events import (
    RefsAndIdempotencyKey,
    get_event,
    read_refs_and_idempotency_keys,
)
from fencepost.store.history.timelines import (
    TRAIL_ROWS_PER_PAGE,
    DetailedDelivery,
    read_detailed_delivery,
)
from fencepost.store.sending.refused_rows import read_refusals_of_row

_TABS: Final = ("timeline", "attempts", "payload", "audit")
_MAX_OPEN_ATTEMPTS: Final = 2  # in the address; a browser opens any number


@dataclass(frozen=True, slots=True)
class DeliveryPageParams:
    """The query parameters of a delivery's page."""

    tab: str = "timeline"  # "payload" opens the last attempt, and "audit" the trail
    scale: str = "linear"
    attempts: Sequence[int] = ()  # those that are open; 0 is the payload before any attempt
    before: int | None = None  # show the trail rows before this ``seq``, not the newest
    all: bool = False  # do not collapse a long timeline
    until: int | None = None  # epoch ms at which the timeline's growing bars outgrow its axis

    def query_params(self, **overrides: object) -> dict[str, Any]:
        """Return the query parameters, overridden by ``overrides``, without defaults."""
        params = {
            "tab": self.tab, "scale": self.scale, "attempt": list(self.attempts),
            "before": self.before, "all": 1 if self.all else None, **overrides,
        }  # fmt: skip
        defaults = {"tab": "timeline", "scale": _timeline_scale_choices()[0]}
        return {
            name: value
            for name, value in params.items()
            if value is not None and value != defaults.get(name)
        }


def read_delivery_page_params() -> DeliveryPageParams:
    """Parse the query string. Raises InvalidInputError."""
    return DeliveryPageParams(
        tab=read_enum_query_param("tab", _TABS),
        scale=read_enum_query_param("scale", _timeline_scale_choices()),
        attempts=_read_int_params("attempt")[-_MAX_OPEN_ATTEMPTS:],
        before=next(iter(_read_int_params("before")), None),
        all=request.args.get("all") == "1",
        until=next(iter(_read_int_params("until")), None),
    )


def _timeline_scale_choices() -> tuple[str, str]:
    """Return the time scales that a timeline can have, the default first."""
    return ("compressed", "linear") if is_portal_request() else ("linear", "compressed")


def _read_int_params(name: str) -> list[int]:
    texts = [text for text in request.values.getlist(name) if text]
    if not all(text.isascii() and text.isdecimal() and len(text) <= 15 for text in texts):  # noqa: PLR2004
        raise InvalidInputError(name, f"{name} is a whole number.")
    return [int(text) for text in texts]


@blueprint.get("/deliveries/<delivery_id>")
@requires_role("viewer")
@also_in_portal
def show(delivery_id: str) -> Response:
    """Show a delivery."""
    return _render_page(parse_path_id(delivery_id, "delivery"), read_delivery_page_params())


@blueprint.get("/deliveries/<delivery_id>/attempts/<number>")
@requires_role("viewer")
@also_in_portal
def show_attempt(delivery_id: str, number: str) -> Response:
    """Show a delivery with one attempt open."""
    attempt = parse_attempt_number(number)
    id_ = parse_path_id(delivery_id, "delivery")
    rows = timelines.read_attempt_trail_rows(current_request_connection(), id_, attempt)
    view = replace(read_delivery_page_params(), attempts=[attempt], all=True)
    if get_delivery(current_request_connection(), id_).seq - rows[0].seq >= TRAIL_ROWS_PER_PAGE:
        view = replace(view, before=rows[-1].seq + 1)
    return _render_page(id_, view)


def _render_page(
    delivery_id: UUID, view: DeliveryPageParams, *, is_revealed: bool = False
) -> Response:
    context = _read_view_context(delivery_id, view)
    details = context["story"]
    numbers = [each for each in context["open_attempts"] if each <= details.delivery.attempt_count]
    if numbers:
        context |= read_payload_context(details, is_revealed=is_revealed)
    return render_page_or_fragment(
        "deliveries/show.html",
        status=409 if context.get("refusal") else 200,
        opened={number: _read_attempt(details, number) for number in numbers},
        **context,
    )


@blueprint.get("/_f/deliveries/<delivery_id>/attempt")
@requires_role("viewer")
@also_in_portal
def open_attempt(delivery_id: str) -> Response:
    """Show what an attempt's row opens."""
    return _render_attempt(parse_path_id(delivery_id, "delivery"))


def _render_attempt(delivery_id: UUID, *, is_revealed: bool = False) -> Response:
    details = read_detailed_delivery(current_request_connection(), delivery_id, limit=1)
    number = min(max(_read_int_params("attempt"), default=0), details.delivery.attempt_count)
    context = read_payload_context(details, is_revealed=is_revealed)
    return render_page_or_fragment(
        "deliveries/_attempt.html",
        status=409 if context.get("refusal") else 200,
        delivery=details.delivery,
        attempt=_read_attempt(details, number),
        **context,
    )


@blueprint.get("/deliveries/<delivery_id>/payload")
@requires_role("viewer")
@also_in_portal
def download_payload(delivery_id: str) -> Response:
    """Download the payload in the portal, as viewers may. Operators use ``reveal_payload``."""
    if not is_portal_request():
        abort(404)
    return download_payload_or_body(
        parse_path_id(delivery_id, "delivery"), is_body=request.args.get("as") == "body"
    )


@blueprint.get("/_f/deliveries/<delivery_id>/timeline")
@requires_role("viewer")
@also_in_portal
def timeline_region(delivery_id: str) -> Response:
    """Refresh a delivery's page."""
    return _render_view_if_changed(delivery_id, in_panel=False)


@blueprint.get("/_f/deliveries/<delivery_id>/panel")
@requires_role("viewer")
def side_panel(delivery_id: str) -> Response:
    """Show or refresh a delivery beside its list."""
    return _render_view_if_changed(delivery_id, in_panel=True)


@blueprint.app_template_global()
def render_side_panel(delivery_id: UUID) -> TemplateModule | None:
    """Render the panel of a list's page, unless the delivery is gone."""
    try:
        context = _read_view_context(delivery_id, DeliveryPageParams())
    except NotFoundError:
        return None
    context |= {"in_panel": True, "opened": {}}
    current_app.update_template_context(context)
    return current_app.jinja_env.get_template("deliveries/_view.html").make_module(context)


def _render_view_if_changed(delivery_id: str, *, in_panel: bool) -> Response:
    view = read_delivery_page_params()
    context = _read_view_context(parse_path_id(delivery_id, "delivery"), view)
    details = context["story"]
    version = (
        details.delivery.seq, len(details.timeline.fenced), details.explanation,
        [context[name] for name in ("obstacle", "refusals", "aftermath")],
        request.query_string, g.actor,
        view.until is not None and _to_epoch_ms(details.about.now) >= view.until,
    )  # fmt: skip
    return render_block_or_304(
        "deliveries/_view.html", "view", version=version, in_panel=in_panel, opened={}, **context
    )


@blueprint.get("/_f/deliveries/<delivery_id>/answer")
@requires_role("viewer")
@portal_only
def show_last_response(delivery_id: str) -> Response:
    """Show a delivery's last response and its payload inside the event log."""
    id_ = parse_path_id(delivery_id, "delivery")
    details = read_detailed_delivery(current_request_connection(), id_, limit=TRAIL_ROWS_PER_PAGE)
    return render_page_or_fragment(
        "events/_answer.html",
        story=details,
        delivery=details.delivery,
        actions=_offered_action_buttons(details),
        attempt=_read_attempt(details, details.delivery.attempt_count),
        hints=_troubleshooting_hints(details),
        **read_payload_context(details),
    )


def _troubleshooting_hints(details: DetailedDelivery) -> Sequence[str]:
    """Return the causes. A customer's name a redirect's target, if it is known."""
    delivery = details.delivery
    causes = details.explanation.causes
    if delivery.last_error != ErrorClass.REDIRECT or not is_portal_request():
        return causes
    generic_hint = customer_wording.suggest_fix_for_failure(
        delivery.last_status, delivery.last_error
    )
    return [read_failure_hint(delivery) if cause == generic_hint else cause for cause in causes]


@blueprint.get("/deliveries/<delivery_id>/timeline.json")
@requires_role("viewer")
def as_json(delivery_id: str) -> Response:
    """Return the timeline in the API's format to a logged-in browser."""
    id_ = parse_path_id(delivery_id, "delivery")
    details = read_detailed_delivery(current_request_connection(), id_)
    return jsonify(convert.timeline_json(details.timeline, details.explanation))


@blueprint.get("/deliveries/<delivery_id>/trail.csv")
@requires_role("viewer")
def as_csv(delivery_id: str) -> Response:
    """Export the trail as CSV."""
    id_ = parse_path_id(delivery_id, "delivery")
    conn = current_request_connection()
    delivery = get_delivery(conn, id_)
    rows: list[dict[str, Any]] = [
        {**convert.trail_row_json(row), "at": format_time_to_millisecond(row.created_at)}
        for row in read_trail(conn, delivery.id)
    ]
    lines = [
        {**row, "detail": waterfall.format_trail_detail_json(row["detail"])}.values()
        for row in rows
    ]
    return csv_download_response(
        [format_csv_lines([*rows[:1], *lines])], name=f"delivery-{delivery.id}"
    )


@dataclass(frozen=True, slots=True)
class OpenAttempt:
    """What an attempt's row opens. Number 0 has only the payload."""

    number: int
    exchange: HttpExchange | None = None
    why_hidden: str | None = None  # why the user may not see the response
    next_step: str = ""


def _read_attempt(details: DetailedDelivery, number: int) -> OpenAttempt:
    if not number:
        return OpenAttempt(number)
    conn = current_request_connection()
    rows = timelines.read_attempt_trail_rows(conn, details.delivery.id, number)
    response, why_hidden = read_response_if_permitted(details.delivery.id, number)
    exchange = build_http_exchange(
        rows,
        number,
        delivery=details.delivery,
        event=get_event(conn, details.delivery.event_id),
        subscription=details.about.subscription,
        response=response,
    )
    next_step = ""
    if exchange.after and not is_portal_request():
        next_step = explanation.describe_trail_row(exchange.after, before=exchange.outcome)
    return OpenAttempt(number, exchange, why_hidden, next_step)


def _read_view_context(delivery_id: UUID, view: DeliveryPageParams) -> dict[str, Any]:
    conn = current_request_connection()
    details = read_detailed_delivery(
        conn, delivery_id, before=view.before, limit=TRAIL_ROWS_PER_PAGE
    )
    delivery, timeline, about = details.delivery, details.timeline, details.about
    chart = waterfall.lay_out_waterfall(
        timeline, is_compressed=view.scale == "compressed", is_whole=view.all or bool(view.attempts)
    )
    excerpt = None
    if delivery.last_error and not is_portal_request():
        excerpt = read_response_excerpt(delivery.id, delivery.attempt_count)
    opens_last = is_portal_request() or view.tab == "payload"
    return {
        "view": view,
        "open_attempts": view.attempts or ([delivery.attempt_count] if opens_last else []),
        "story": details,
        "delivery": delivery,
        "subscription": about.subscription,
        "timeline": timeline,
        "obstacle": explanation.why_not_sendable(about),
        "refusals": read_refusals_of_row(conn, delivery.id),
        "waits_for_resume": explanation.waits_for_resume(delivery, about),
        "words": excerpt,
        "actions": _offered_action_buttons(details),
        "causes": _troubleshooting_hints(details),
        "aftermath": read_aftermath(details),
        "label": _read_producer_supplied_ids(delivery.event_id),
        "fall": chart,
        "until": None if chart.room_ms is None else _to_epoch_ms(about.now) + chart.room_ms,
        "shares": waterfall.time_per_segment_kind(timeline),
        "lines": list(waterfall.build_displayed_trail_rows(timeline)),
        "text": explanation.format_trail(timeline.rows, timeline.fenced),
    }


def _read_producer_supplied_ids(event_id: UUID) -> RefsAndIdempotencyKey:
    return read_refs_and_idempotency_keys(
        current_request_connection(), ctx.keyring, [event_id]
    ).get(event_id, RefsAndIdempotencyKey())


def _to_epoch_ms(moment: datetime) -> int:
    return int(moment.timestamp() * 1000)


# Operator actions


@blueprint.get("/deliveries/<delivery_id>/confirm/<name>")
@requires_role("operator")
@also_in_portal
def confirm_action(delivery_id: str, name: str) -> Response:
    """Ask for confirmation before replaying or discarding a delivery."""
    return _render_confirmation(parse_path_id(delivery_id, "delivery"), name)


@blueprint.post("/deliveries/<delivery_id>/<any(replay, discard):name>")
@requires_role("operator")
@also_in_portal
def replay_or_discard(delivery_id: str, name: str) -> BaseResponse:
    """Replay or discard a delivery."""
    id_ = parse_path_id(delivery_id, "delivery")
    if is_portal_request() and (
        name != "replay" or get_delivery(current_request_connection(), id_).is_discarded
    ):
        return _render_confirmation(id_, name, status=409)
    operation = (
        ops.deliveries.replay_one_delivery
        if name == "replay"
        else ops.deliveries.discard_one_delivery
    )
    try:
        operation(ctx, id_, reason=request.form.get("reason"))
    except InvalidInputError as error:
        return _render_confirmation(id_, name, faults={error.field: str(error)}, status=422)
    except ConflictError:
        if not is_portal_request():
            raise
        if explanation.why_not_sendable(
            read_detailed_delivery(current_request_connection(), id_, limit=1).about
        ):
            return _render_confirmation(id_, name, status=409)
        # The delivery is already being sent, as after a double click, so just show its page.
    return redirect_after_post(url_for("deliveries.show", delivery_id=id_))


@blueprint.post("/deliveries/<delivery_id>/payload/reveal")
@requires_role("operator")
def reveal_payload(delivery_id: str) -> Response:
    """Show or download the payload and any transformed body, after recording the access."""
    id_ = parse_path_id(delivery_id, "delivery")
    if request.form.get("as") in {"file", "body"}:
        return download_payload_or_body(id_, is_body=request.form["as"] == "body")
    if is_htmx_fragment_request():
        return _render_attempt(id_, is_revealed=True)
    return _render_page(id_, replace(read_delivery_page_params(), tab="payload"), is_revealed=True)


def _offered_action_buttons(details: DetailedDelivery) -> list[actions.ActionButton]:
    possible = actions.buttons_for_delivery(
        details.delivery,
        is_sendable=explanation.why_not_sendable(details.about) is None,
        is_customer=is_portal_request() or g.actor.is_customer,
    )
    if details.about.is_on_hold:
        possible = actions.adapt_to_hold(possible)
    return [each for each in possible if _is_action_offered(each.name)]


def _is_action_offered(name: str) -> bool:
    return name == "replay" or (name == "discard" and not is_portal_request())


def _render_confirmation(
    delivery_id: UUID, name: str, *, faults: Mapping[str, str] | None = None, status: int = 200
) -> Response:
    if not _is_action_offered(name):
        abort(404)
    details = read_detailed_delivery(current_request_connection(), delivery_id, limit=1)
    action = next(
        (candidate for candidate in _offered_action_buttons(details) if candidate.name == name),
        None,
    )
    obstacle = (
        details.explanation.next
        if is_portal_request()
        else explanation.why_not_sendable(details.about)
    )
    context: dict[str, Any] = {
        "delivery": details.delivery,
        "action": action,
        "obstacle": obstacle,
        "name": name,
        "faults": faults,
        "reason": request.form.get("reason", ""),
    }
    return render_page_or_fragment("deliveries/confirm.html", status=status, **context)

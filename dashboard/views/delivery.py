"""``/deliveries/<id>``: a delivery's timeline, attempts, payload and actions."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any, Final
from uuid import UUID

from flask import Response, abort, g, jsonify, make_response, request, url_for
from werkzeug.wrappers import Response as BaseResponse

from fencepost import operations as ops
from fencepost.dashboard.auth import also_in_portal, portal_only, requires_role
from fencepost.dashboard.charts import waterfall
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.database import current_request_connection
from fencepost.dashboard.runtime import is_portal_request
from fencepost.dashboard.ui import actions
from fencepost.dashboard.ui.exchange import (
    BodyDecodingHints,
    DisplayedBody,
    build_http_exchange,
    headers_for_manual_resend,
    prepare_body_for_display,
)
from fencepost.dashboard.ui.htmx import (
    redirect_after_post,
    render_block_or_304,
    render_page_or_fragment,
)
from fencepost.dashboard.ui.lists import csv_download_response, format_csv_lines
from fencepost.dashboard.ui.names import (
    node_name_to_show,
    parse_attempt_number,
    parse_delivery_and_switch_node,
    read_enum_query_param,
)
from fencepost.dashboard.ui.revealing import (
    MAX_SHOWN_PAYLOAD_BYTES,
    payload_template_context,
    read_failure_hint,
    read_response_excerpt,
    read_response_if_permitted,
)
from fencepost.dashboard.views.deliveries import blueprint
from fencepost.deliveries import customer_wording, explanation
from fencepost.deliveries.filters import AuditLogFilter
from fencepost.errors import (
    ConflictError,
    InvalidInputError,
    NotFoundError,
)
from fencepost.expressions.sandbox import TransformedBody
from fencepost.models import Delivery, ErrorClass
from fencepost.shapes import convert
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
from fencepost.store.sending.bodies import read_expression_inputs
from fencepost.store.sending.refused_rows import read_refusals_of_row
from fencepost.subscriptions import signing

TAB_LABELS: Final = {
    "timeline": "Timeline",
    "attempts": "Attempts",
    "payload": "Payload",
    "audit": "Trail",
}
SIDE_PANEL_TAB_LABELS: Final = {
    "timeline": "Timeline",
    "exchange": "Request and response",
    "trail": "Trail",
}
_EXTENSION_BY_MEDIA_TYPE: Final = {
    "application/json": "json",
    "text/plain": "txt",
    "application/xml": "xml",
}

MAX_BODY_BYTES_IN_CURL: Final = 8_192  # the copyable shell command reads a larger body from a file
_BASE64_HMAC_KEY_SNIPPET: Final = (
    'KEY=hexkey:$(printf %s "${WEBHOOK_SECRET#whsec_}" | openssl base64 -d -A'
    " | od -An -v -tx1 | tr -d ' \\n')"
)  # fmt: skip
_TEXT_HMAC_KEY_SNIPPET: Final = 'KEY="key:$WEBHOOK_SECRET"'
_OPENSSL_ARGS_BY_ENCODING: Final = {
    "hex": '-r | cut -d" " -f1',
    "base64": "-binary | openssl base64 -A",
}


@dataclass(frozen=True, slots=True)
class DeliveryPageParams:
    """The query parameters of a delivery's page."""

    tab: str = "timeline"
    scale: str = "linear"
    attempt: int | None = None  # show only this attempt; in the portal, its request and response
    before: int | None = None  # show the trail rows before this ``seq``, not the newest
    all: bool = False  # do not collapse a long timeline
    until: int | None = None  # epoch ms at which the timeline's growing bars outgrow its axis

    def query_params(self, **overrides: object) -> dict[str, Any]:
        """Return the query parameters, overridden by ``overrides``, without defaults."""
        params = {
            "tab": self.tab, "scale": self.scale, "attempt": self.attempt, "before": self.before,
            "all": 1 if self.all else None, **overrides,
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
        tab="timeline" if is_portal_request() else read_enum_query_param("tab", tuple(TAB_LABELS)),
        scale=read_enum_query_param("scale", _timeline_scale_choices()),
        attempt=_read_int_param("attempt"),
        before=_read_int_param("before"),
        all=request.args.get("all") == "1",
        until=_read_int_param("until"),
    )


def _timeline_scale_choices() -> tuple[str, str]:
    """Return the time scales that a timeline can have, the default first."""
    return ("compressed", "linear") if is_portal_request() else ("linear", "compressed")


def _read_int_param(name: str) -> int | None:
    text = request.args.get(name)
    if not text:
        return None
    if not (text.isascii() and text.isdecimal() and len(text) <= 15):  # noqa: PLR2004
        raise InvalidInputError(name, f"{name} is a whole number.")
    return int(text)


@blueprint.get("/deliveries/<delivery_id>")
@requires_role("viewer")
@also_in_portal
def show(delivery_id: str) -> Response:
    """Show one tab of a delivery. The portal has everything on one page."""
    return _render_delivery_page(
        parse_delivery_and_switch_node(delivery_id), read_delivery_page_params()
    )


def _render_delivery_page(delivery_id: UUID, view: DeliveryPageParams) -> Response:
    context = read_delivery_page_context(delivery_id, view)
    if is_portal_request():
        context |= _read_payload_context(context["delivery"])
    return render_page_or_fragment(f"deliveries/{view.tab}.html", **context)


def _read_payload_context(delivery: Delivery) -> dict[str, Any]:
    event = get_event(current_request_connection(), delivery.event_id)
    context = payload_template_context(
        event, lambda: ops.payloads.reveal_delivery_payload(ctx, delivery.id).payload
    )
    if _has_transformed_body(delivery.id):
        context["is_transformed"] = True
        with suppress(ConflictError, NotFoundError):
            body = ops.payloads.reveal_transformed_body(ctx, delivery.id)
            if len(body.data) <= MAX_SHOWN_PAYLOAD_BYTES:
                context |= _transformed_body_context(body)
    return context


def _has_transformed_body(delivery_id: UUID) -> bool:
    contexts = read_expression_inputs(current_request_connection(), [delivery_id])
    return any(each.sealed is not None for each in contexts.values())


def _transformed_body_context(body: TransformedBody) -> dict[str, Any]:
    content = prepare_body_for_display(body.data, BodyDecodingHints(body.content_type))
    return {"body": content, "body_type": body.content_type}


@blueprint.get("/deliveries/<delivery_id>/payload")
@requires_role("viewer")
@also_in_portal
def download_payload(delivery_id: str) -> Response:
    """Download the payload in the portal, as viewers may. Operators use ``reveal_payload``."""
    if not is_portal_request():
        abort(404)
    return _download_payload_or_body(
        parse_delivery_and_switch_node(delivery_id), is_body=request.args.get("as") == "body"
    )


@blueprint.get("/_f/deliveries/<delivery_id>/timeline")
@requires_role("viewer")
@also_in_portal
def timeline_region(delivery_id: str) -> Response:
    """Refresh a delivery's timeline."""
    return _load_and_render_region(delivery_id, "deliveries/timeline.html", "timeline")


@blueprint.get("/_f/deliveries/<delivery_id>/answer")
@requires_role("viewer")
@portal_only
def show_last_response(delivery_id: str) -> Response:
    """Show a delivery's last response and its payload inside the event log."""
    # Locate the delivery before getting a connection, because that may switch the request's node.
    id_ = parse_delivery_and_switch_node(delivery_id)
    details = read_detailed_delivery(current_request_connection(), id_, limit=TRAIL_ROWS_PER_PAGE)
    delivery = details.delivery
    context = (
        _read_attempt_context(details, delivery.attempt_count) if delivery.attempt_count else {}
    )
    return render_page_or_fragment(
        "events/_answer.html",
        story=details,
        delivery=delivery,
        actions=_offered_action_buttons(details),
        **context | _read_payload_context(delivery) | {"causes": _troubleshooting_hints(details)},
    )


def _troubleshooting_hints(details: DetailedDelivery) -> Sequence[str]:
    """Return troubleshooting hints for a customer, with a redirect's target if it is known."""
    delivery = details.delivery
    causes = details.explanation.causes
    if delivery.last_error != ErrorClass.REDIRECT:
        return causes
    generic_hint = customer_wording.suggest_fix_for_failure(
        delivery.last_status, delivery.last_error
    )
    return [read_failure_hint(delivery) if cause == generic_hint else cause for cause in causes]


@blueprint.get("/_f/deliveries/<delivery_id>/head")
@requires_role("viewer")
def refresh_summary(delivery_id: str) -> Response:
    """Refresh the delivery's summary, on the tabs other than the timeline."""
    return _load_and_render_region(delivery_id, "deliveries/_tab.html", "head")


@blueprint.get("/_f/deliveries/<delivery_id>/panel")
@requires_role("viewer")
def side_panel(delivery_id: str) -> Response:
    """Show or refresh a delivery beside its list."""
    tab = read_enum_query_param("tab", tuple(SIDE_PANEL_TAB_LABELS))
    context = read_delivery_page_context(
        parse_delivery_and_switch_node(delivery_id),
        DeliveryPageParams(until=_read_int_param("until")),
    )
    last_attempt = context["delivery"].attempt_count
    if tab == "exchange" and last_attempt:
        context |= _read_attempt_context(context["story"], last_attempt)
    context |= {"tab": tab, "panel_tabs": SIDE_PANEL_TAB_LABELS}
    return _render_block_if_changed("deliveries/_panel.html", "panel", context)


def _load_and_render_region(delivery_id: str, template: str, block: str) -> Response:
    view = (
        replace(read_delivery_page_params(), tab=block)
        if block in TAB_LABELS
        else read_delivery_page_params()
    )
    return _render_block_if_changed(
        template,
        block,
        read_delivery_page_context(parse_delivery_and_switch_node(delivery_id), view),
    )


def _render_block_if_changed(template: str, block: str, context: dict[str, Any]) -> Response:
    details = context["story"]
    view = context["view"]
    version = (
        details.delivery.seq, len(details.timeline.fenced), details.explanation,
        context["obstacle"], context["refusals"], request.query_string, g.actor, context["node"],
        view.until is not None and _to_epoch_ms(details.about.now) >= view.until,
    )  # fmt: skip
    return render_block_or_304(template, block, version=version, **context)


@blueprint.get("/deliveries/<delivery_id>/timeline.json")
@requires_role("viewer")
def as_json(delivery_id: str) -> Response:
    """Return the timeline in the API's format to a logged-in browser."""
    id_ = parse_delivery_and_switch_node(delivery_id)
    details = read_detailed_delivery(current_request_connection(), id_)
    return jsonify(convert.timeline_json(details.timeline, details.explanation))


@blueprint.get("/deliveries/<delivery_id>/trail.csv")
@requires_role("viewer")
def as_csv(delivery_id: str) -> Response:
    """Export the trail as CSV."""
    id_ = parse_delivery_and_switch_node(delivery_id)
    conn = current_request_connection()
    delivery = get_delivery(conn, id_)
    rows = [convert.trail_row_json(row) for row in read_trail(conn, delivery.id)]
    lines = [
        {**row, "detail": waterfall.format_trail_detail_json(row["detail"])}.values()
        for row in rows
    ]
    return csv_download_response(
        [format_csv_lines([*rows[:1], *lines])], name=f"delivery-{delivery.id}"
    )


@blueprint.get("/deliveries/<delivery_id>/attempts/<number>")
@requires_role("viewer")
@also_in_portal
def show_attempt(delivery_id: str, number: str) -> Response:
    """Show one attempt's request, response and timings."""
    attempt_number = parse_attempt_number(number)
    id_ = parse_delivery_and_switch_node(delivery_id)
    if is_portal_request():
        return _render_delivery_page(
            id_, replace(read_delivery_page_params(), attempt=attempt_number)
        )
    context = read_delivery_page_context(id_, DeliveryPageParams(tab="attempts"))
    return render_page_or_fragment(
        "deliveries/attempt.html",
        **_read_attempt_context(context["story"], attempt_number),
        **context,
    )


def _read_attempt_context(details: DetailedDelivery, attempt_number: int) -> dict[str, Any]:
    conn = current_request_connection()
    rows = timelines.read_attempt_trail_rows(conn, details.delivery.id, attempt_number)
    response, why_hidden = read_response_if_permitted(details.delivery.id, attempt_number)
    exchange = build_http_exchange(
        rows,
        attempt_number,
        delivery=details.delivery,
        event=get_event(conn, details.delivery.event_id),
        subscription=details.about.subscription,
        response=response,
    )
    next_step = ""
    if exchange.after:
        next_step = explanation.describe_trail_row(exchange.after, before=exchange.outcome)
    return {"exchange": exchange, "fault": why_hidden, "then": next_step}


def read_delivery_page_context(delivery_id: UUID, view: DeliveryPageParams) -> dict[str, Any]:
    """Load the template context for the summary and the selected tab."""
    conn = current_request_connection()
    details = read_detailed_delivery(
        conn, delivery_id, before=view.before, limit=TRAIL_ROWS_PER_PAGE
    )
    delivery, about = details.delivery, details.about
    obstacle = explanation.why_not_sendable(about)
    node = node_name_to_show()
    refusals = read_refusals_of_row(conn, delivery.id)
    excerpt = None
    if delivery.last_error and not is_portal_request():
        excerpt = read_response_excerpt(delivery.id, delivery.attempt_count)
    context: dict[str, Any] = {
        "view": view,
        "node": node,
        "story": details,
        "delivery": delivery,
        "subscription": about.subscription,
        "timeline": details.timeline,
        "obstacle": obstacle,
        "refusals": refusals,
        "waits_for_resume": explanation.waits_for_resume(delivery, about),
        "words": excerpt,
        "actions": _offered_action_buttons(details),
        "causes": _troubleshooting_hints(details) if is_portal_request() else (),
        "tabs": TAB_LABELS,
        "label": None if is_portal_request() else _read_producer_supplied_ids(delivery.event_id),
        "link": url_for(
            "deliveries.show", delivery_id=delivery.id, _external=True, **view.query_params()
        ),
    }
    match view.tab:
        case "timeline":
            context |= _read_timeline_tab(details, view)
        case "attempts":
            stages = waterfall.split_into_stages(details.timeline)
            context["sent"] = [
                waterfall.build_attempt_row(details.timeline, stage)
                for stage in stages
                if stage.was_sent
            ]
        case "payload":
            context["event"] = get_event(conn, delivery.event_id)
            context["is_transformed"] = _has_transformed_body(delivery.id)
            context["by_api"] = replay_api_command(request.url_root.rstrip("/"), delivery.id)
        case _:
            context["lines"] = list(waterfall.build_displayed_trail_rows(details.timeline))
            context["as_json"] = waterfall.format_trail_detail_json
            audit_page = ops.audit.list_audit_entries(ctx, AuditLogFilter(target=str(delivery.id)))
            context["acts"] = [each.row for each in audit_page.rows]
    return context


def _read_timeline_tab(details: DetailedDelivery, view: DeliveryPageParams) -> dict[str, Any]:
    """Draw the waterfall. The portal draws all attempts, with one attempt's details below."""
    timeline = details.timeline
    chart = waterfall.lay_out_waterfall(
        timeline,
        is_compressed=view.scale == "compressed",
        attempt=None if is_portal_request() else view.attempt,
        is_whole=view.all,
    )
    until = None if chart.room_ms is None else _to_epoch_ms(details.about.now) + chart.room_ms
    context: dict[str, Any] = {
        "fall": chart,
        "until": until,
        "shares": waterfall.time_per_segment_kind(timeline),
        "lines": list(waterfall.build_displayed_trail_rows(timeline)),
        "text": explanation.format_trail(timeline.rows, timeline.fenced),
    }
    number = view.attempt or details.delivery.attempt_count
    if is_portal_request() and number:
        context |= _read_attempt_context(details, number)
    return context


def _read_producer_supplied_ids(event_id: UUID) -> RefsAndIdempotencyKey:
    return read_refs_and_idempotency_keys(
        current_request_connection(), ctx.keyring, [event_id]
    ).get(event_id, RefsAndIdempotencyKey())


def _to_epoch_ms(moment: datetime) -> int:
    return int(moment.timestamp() * 1000)


# Shell commands for the user to copy. No command contains a secret.


def shell_quote(text: str) -> str:
    """Quote text for a POSIX shell."""
    return "'" + text.replace("'", "'\\''") + "'"


def manual_send_commands(
    *,
    url: str,
    signature: signing.SignatureFormat,
    message_id: str,
    headers: Sequence[tuple[str, str]],
    body: str | None,
    file_name: str,
    has_certificate: bool = False,
    method: str = "POST",
) -> str:
    """Return shell commands that sign a request with the user's secret and send it.

    The user fills in the masked parts of ``url`` and ``headers``. If ``body`` is None or too
    large, the commands read it from ``file_name``. ``headers`` must not include the timestamp.
    """
    is_inline = body is not None and len(body.encode()) <= MAX_BODY_BYTES_IN_CURL
    url_comment = "  # fill in the masked parts" if "***" in url else ""
    body_out = 'printf %s "$BODY"' if is_inline else 'cat "$BODY"'
    body_or_file = (body or "") if is_inline else file_name
    lines = []
    if signature.scheme == "ed25519":
        lines.append(
            "# This request is not signed, since the private key is never shown."
            " A replay is signed."
        )
    else:
        lines.append("# export WEBHOOK_SECRET=… first: it is not shown here")
    if any("***" in value for _, value in headers):
        lines.append("# fill in the masked headers")
    lines += [
        f"URL={shell_quote(url)}{url_comment}",
        f"BODY={shell_quote(body_or_file)}",
        f"ID={shell_quote(message_id)}; TS=$(date +%s)",
    ]
    commands, signature_headers = _signing_shell_commands(signature, body_out)
    lines += commands
    lines.append(f'{body_out} | curl -sS -i -X {method} "$URL" \\')
    lines += [f"  -H {shell_quote(f'{name}: {value}')} \\" for name, value in headers]
    lines += [
        '  -H "webhook-id: $ID" -H "webhook-timestamp: $TS" \\',
        *(
            f'  -H {shell_quote(name + ": ")}"{value}" \\'
            for name, value in signature_headers.items()
        ),
    ]
    if has_certificate:
        lines.append("  --cert client-certificate.pem --key client-key.pem \\")
    lines.append("  --data-binary @-")
    return "\n".join(lines)


def _signing_shell_commands(
    signature: signing.SignatureFormat, body_out: str
) -> tuple[list[str], dict[str, str]]:
    """Return the commands that sign, and the headers with values for the shell to expand."""

    def hmac_command(before: str, encoding: str, algorithm: str = "sha256") -> str:
        output = _OPENSSL_ARGS_BY_ENCODING[encoding]
        digest = f'openssl dgst -{algorithm} -mac HMAC -macopt "$KEY" {output}'
        return f'$({{ printf %s "{before}"; {body_out}; }} | {digest})'

    standard = f"v1,{hmac_command('$ID.$TS.', 'base64')}"
    time = "${TS}000" if "_ms" in signature.content else "${TS}"
    headers = {"svix-id": "$ID"} if signature.scheme == "svix" else {}
    if signature.timestamp_header:
        headers[signature.timestamp_header] = time
    if signature.header:
        headers[signature.header] = "$SIGNATURE"
    if signature.scheme == "ed25519":
        return [], {}
    if signature.has_key_in_base64:
        if signature.with_standard:
            headers["webhook-signature"] = "$SIGNATURE"
        return [_BASE64_HMAC_KEY_SNIPPET, f'SIGNATURE="{standard}"'], headers
    before = re.sub(r'["$]', r"\\\g<0>", signature.signed_text_before_body("\0")).replace(
        "\0", time
    )
    value = hmac_command(before, signature.encoding, signature.algorithm)
    prefix = shell_quote(signature.prefix) if signature.fits_one_signature_only else '"t=$TS,v1="'
    lines = [_TEXT_HMAC_KEY_SNIPPET, f'SIGNATURE={prefix}"{value}"']
    if signature.with_standard:
        lines += [
            f"case $WEBHOOK_SECRET in whsec_*) {_BASE64_HMAC_KEY_SNIPPET};; esac",
            f'STANDARD="{standard}"',
        ]
        headers["webhook-signature"] = "$STANDARD"
    return lines, headers


def replay_api_command(base_url: str, delivery_id: object) -> str:
    """Return the command that replays a delivery."""
    return (
        f"curl -sS -X POST {shell_quote(f'{base_url}/api/v1/deliveries/{delivery_id}/replay')} \\\n"
        '  -H "Authorization: Bearer $FENCEPOST_TOKEN" -H "Content-Type: application/json" \\\n'
        '  --data \'{"reason": ""}\''
    )


# Operator actions


@blueprint.get("/deliveries/<delivery_id>/confirm/<name>")
@requires_role("operator")
@also_in_portal
def confirm_action(delivery_id: str, name: str) -> Response:
    """Ask for confirmation before replaying or discarding a delivery."""
    return _render_confirmation(parse_delivery_and_switch_node(delivery_id), name)


@blueprint.post("/deliveries/<delivery_id>/<any(replay, discard):name>")
@requires_role("operator")
@also_in_portal
def replay_or_discard(delivery_id: str, name: str) -> BaseResponse:
    """Replay or discard a delivery."""
    id_ = parse_delivery_and_switch_node(delivery_id)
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
    id_ = parse_delivery_and_switch_node(delivery_id)
    try:
        if request.form.get("as") in {"file", "body"}:
            return _download_payload_or_body(id_, is_body=request.form["as"] == "body")
        revealed = ops.payloads.reveal_delivery_payload(ctx, id_)
        body = (
            ops.payloads.reveal_transformed_body(ctx, id_) if _has_transformed_body(id_) else None
        )
    except ConflictError as error:
        context = read_delivery_page_context(id_, DeliveryPageParams(tab="payload"))
        return render_page_or_fragment(
            "deliveries/payload.html", status=409, fault=str(error), **context
        )
    context = read_delivery_page_context(id_, DeliveryPageParams(tab="payload"))
    content_type = revealed.event.content_type
    sent_body = prepare_body_for_display(revealed.payload, BodyDecodingHints(content_type))
    context["content"] = sent_body
    file_name = _file_name_for_download(f"event-{revealed.event.id}", content_type)
    if body is not None:
        context |= _transformed_body_context(body)
        sent_body = context["body"]
        content_type = body.content_type
        file_name = _file_name_for_download(f"body-{id_}", content_type)
    command = _manual_send_script(
        context["story"], sent_body, content_type, file_name, revealed.event.tenant
    )
    return render_page_or_fragment("deliveries/payload.html", command=command, **context)


def _manual_send_script(
    details: DetailedDelivery,
    content: DisplayedBody,
    content_type: str,
    file_name: str,
    tenant: str | None,
) -> str:
    subscription = details.about.subscription
    return manual_send_commands(
        url=subscription.endpoint_masked,
        signature=subscription.signature_format,
        message_id=str(details.delivery.event_id),
        method=subscription.http_method,
        headers=headers_for_manual_resend(details.delivery, subscription, content_type, tenant),
        body=content.text if content.can_paste_into_shell else None,
        file_name=file_name,
        has_certificate=subscription.certificate_expires_at is not None,
    )


def _download_payload_or_body(delivery_id: UUID, *, is_body: bool) -> Response:
    if is_body:
        body = ops.payloads.reveal_transformed_body(ctx, delivery_id)
        data = body.data
        name = _file_name_for_download(f"body-{delivery_id}", body.content_type)
    else:
        revealed = ops.payloads.reveal_delivery_payload(ctx, delivery_id)
        event = revealed.event
        data = revealed.payload
        name = _file_name_for_download(f"event-{event.id}", event.content_type)
    response = make_response(data)
    response.headers["Content-Type"] = "application/octet-stream"
    response.headers["Content-Disposition"] = f'attachment; filename="{name}"'
    return response


def _file_name_for_download(stem: str, content_type: str) -> str:
    media_type = content_type.partition(";")[0].strip().lower()
    return f"{stem}.{_EXTENSION_BY_MEDIA_TYPE.get(media_type, 'bin')}"


def _offered_action_buttons(details: DetailedDelivery) -> list[actions.ActionButton]:
    possible = actions.buttons_for_delivery(
        details.delivery, is_sendable=explanation.why_not_sendable(details.about) is None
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

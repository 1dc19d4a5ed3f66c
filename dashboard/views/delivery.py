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
from fencepost.dashboard.auth import in_portal, portal_only, requires
from fencepost.dashboard.charts import waterfall
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.database import connection
from fencepost.dashboard.runtime import is_portal
from fencepost.dashboard.ui import actions
from fencepost.dashboard.ui.exchange import (
    Content,
    Encoding,
    headers_to_copy,
    read_content,
    read_exchange,
)
from fencepost.dashboard.ui.htmx import go, render, render_region
from fencepost.dashboard.ui.lists import csv_file, csv_lines
from fencepost.dashboard.ui.names import locate_delivery, one_of, read_attempt_number, shown_node
from fencepost.dashboard.ui.revealing import (
    MAX_SHOWN,
    read_excerpt,
    read_hint,
    read_own_payload,
    read_visible_response,
)
from fencepost.dashboard.views.deliveries import blueprint
from fencepost.deliveries import customer_wording, explanation
from fencepost.deliveries.filters import ActionFilter
from fencepost.errors import (
    ConflictError,
    InvalidInputError,
    NotFoundError,
)
from fencepost.expressions.sandbox import Body
from fencepost.models import Delivery, ErrorClass
from fencepost.shapes import convert
from fencepost.store.history import timelines
from fencepost.store.history.deliveries import get_delivery, read_trail
from fencepost.store.history.events import Label, get_event, read_labels
from fencepost.store.history.timelines import ROWS_AT_ONCE, DetailedDelivery, read_detailed
from fencepost.store.sending.bodies import read_contexts
from fencepost.store.sending.refused_rows import read_refusals
from fencepost.subscriptions import signing

TABS: Final = {
    "timeline": "Timeline",
    "attempts": "Attempts",
    "payload": "Payload",
    "audit": "Trail",
}
PANEL_TABS: Final = {"timeline": "Timeline", "exchange": "Request and response", "trail": "Trail"}
_SUFFIXES: Final = {"application/json": "json", "text/plain": "txt", "application/xml": "xml"}

MAX_INLINE: Final = 8_192  # bytes; a command reads a larger body from a file
_BASE64_KEY_COMMAND: Final = (
    'KEY=hexkey:$(printf %s "${WEBHOOK_SECRET#whsec_}" | openssl base64 -d -A'
    " | od -An -v -tx1 | tr -d ' \\n')"
)  # fmt: skip
_TEXT_KEY_COMMAND: Final = 'KEY="key:$WEBHOOK_SECRET"'
_DIGEST_OUTPUT_OPTIONS: Final = {
    "hex": '-r | cut -d" " -f1',
    "base64": "-binary | openssl base64 -A",
}


@dataclass(frozen=True, slots=True)
class ViewOptions:
    """The query parameters of a delivery's page."""

    tab: str = "timeline"
    scale: str = "linear"
    attempt: int | None = None  # show only this attempt; in the portal, its request and response
    before: int | None = None  # show the rows below this ``seq`` instead of the newest
    all: bool = False  # do not collapse a long timeline
    until: int | None = None  # when the open bars reach the end of the axis, in epoch milliseconds

    def params(self, **other: object) -> dict[str, Any]:
        """Return the query parameters, overridden by ``other``, without defaults."""
        given = {
            "tab": self.tab, "scale": self.scale, "attempt": self.attempt, "before": self.before,
            "all": 1 if self.all else None, **other,
        }  # fmt: skip
        defaults = {"tab": "timeline", "scale": _scales()[0]}
        return {
            name: value
            for name, value in given.items()
            if value is not None and value != defaults.get(name)
        }


def read_options() -> ViewOptions:
    """Parse the query string. Raises InvalidInputError."""
    return ViewOptions(
        tab="timeline" if is_portal() else one_of("tab", tuple(TABS)),
        scale=one_of("scale", _scales()),
        attempt=_number("attempt"),
        before=_number("before"),
        all=request.args.get("all") == "1",
        until=_number("until"),
    )


def _scales() -> tuple[str, str]:
    """Return the scales, the default first."""
    return ("compressed", "linear") if is_portal() else ("linear", "compressed")


def _number(name: str) -> int | None:
    given = request.args.get(name)
    if not given:
        return None
    if not (given.isascii() and given.isdecimal() and len(given) <= 15):  # noqa: PLR2004
        raise InvalidInputError(name, f"{name} is a whole number.")
    return int(given)


@blueprint.get("/deliveries/<delivery_id>")
@requires("viewer")
@in_portal
def show(delivery_id: str) -> Response:
    """Show one tab of a delivery. The portal has everything on one page."""
    return _show(locate_delivery(delivery_id), read_options())


def _show(delivery_id: UUID, view: ViewOptions) -> Response:
    context = read_page(delivery_id, view)
    if is_portal():
        context |= _read_payload(context["delivery"])
    return render(f"deliveries/{view.tab}.html", **context)


def _read_payload(delivery: Delivery) -> dict[str, Any]:
    event = get_event(connection(), delivery.event_id)
    context = read_own_payload(event, lambda: ops.payloads.reveal(ctx, delivery.id).payload)
    if _is_transformed(delivery.id):
        context["is_transformed"] = True
        with suppress(ConflictError, NotFoundError):
            body = ops.payloads.reveal_body(ctx, delivery.id)
            if len(body.data) <= MAX_SHOWN:
                context |= _show_body(body)
    return context


def _is_transformed(delivery_id: UUID) -> bool:
    contexts = read_contexts(connection(), [delivery_id])
    return any(each.sealed is not None for each in contexts.values())


def _show_body(body: Body) -> dict[str, Any]:
    content = read_content(body.data, Encoding(body.content_type))
    return {"body": content, "body_type": body.content_type}


@blueprint.get("/deliveries/<delivery_id>/payload")
@requires("viewer")
@in_portal
def download(delivery_id: str) -> Response:
    """Download the payload in the portal, where viewers may read it. Operators use ``reveal``."""
    if not is_portal():
        abort(404)
    return _download(locate_delivery(delivery_id), is_body=request.args.get("as") == "body")


@blueprint.get("/_f/deliveries/<delivery_id>/timeline")
@requires("viewer")
@in_portal
def timeline_region(delivery_id: str) -> Response:
    """Refresh the timeline."""
    return _region(delivery_id, "deliveries/timeline.html", "timeline")


@blueprint.get("/_f/deliveries/<delivery_id>/answer")
@requires("viewer")
@portal_only
def answer_part(delivery_id: str) -> Response:
    """Show a delivery's last response and its payload inside the event log."""
    id_ = locate_delivery(delivery_id)  # call this first: it may switch the request's node
    story = read_detailed(connection(), id_, limit=ROWS_AT_ONCE)
    delivery = story.delivery
    context = _read_attempt(story, delivery.attempt_count) if delivery.attempt_count else {}
    return render(
        "events/_answer.html",
        story=story,
        delivery=delivery,
        actions=_available_actions(story),
        **context | _read_payload(delivery) | {"causes": _read_causes(story)},
    )


def _read_causes(story: DetailedDelivery) -> Sequence[str]:
    """Return troubleshooting hints for a customer, with a redirect's target if it is known."""
    delivery = story.delivery
    causes = story.explanation.causes
    if delivery.last_error != ErrorClass.REDIRECT:
        return causes
    general = customer_wording.hint(delivery.last_status, delivery.last_error)
    return [read_hint(delivery) if cause == general else cause for cause in causes]


@blueprint.get("/_f/deliveries/<delivery_id>/head")
@requires("viewer")
def head_region(delivery_id: str) -> Response:
    """Refresh the summary above the other tabs."""
    return _region(delivery_id, "deliveries/_tab.html", "head")


@blueprint.get("/_f/deliveries/<delivery_id>/panel")
@requires("viewer")
def panel(delivery_id: str) -> Response:
    """Show or refresh a delivery beside its list."""
    tab = one_of("tab", tuple(PANEL_TABS))
    context = read_page(locate_delivery(delivery_id), ViewOptions(until=_number("until")))
    if tab == "exchange" and (last := context["delivery"].attempt_count):
        context |= _read_attempt(context["story"], last)
    context |= {"tab": tab, "panel_tabs": PANEL_TABS}
    return _render_region("deliveries/_panel.html", "panel", context)


def _region(delivery_id: str, template: str, block: str) -> Response:
    view = replace(read_options(), tab=block) if block in TABS else read_options()
    return _render_region(template, block, read_page(locate_delivery(delivery_id), view))


def _render_region(template: str, block: str, context: dict[str, Any]) -> Response:
    story = context["story"]
    view = context["view"]
    version = (
        story.delivery.seq, len(story.timeline.fenced), story.explanation, context["obstacle"],
        context["refusals"], request.query_string, g.actor, context["node"],
        view.until is not None and _milliseconds(story.about.now) >= view.until,
    )  # fmt: skip
    return render_region(template, block, version=version, **context)


@blueprint.get("/deliveries/<delivery_id>/timeline.json")
@requires("viewer")
def as_json(delivery_id: str) -> Response:
    """Return the timeline in the API's format to a logged-in browser."""
    id_ = locate_delivery(delivery_id)
    story = read_detailed(connection(), id_)
    return jsonify(convert.timeline_json(story.timeline, story.explanation))


@blueprint.get("/deliveries/<delivery_id>/trail.csv")
@requires("viewer")
def as_csv(delivery_id: str) -> Response:
    """Export the trail as CSV."""
    id_ = locate_delivery(delivery_id)
    conn = connection()
    delivery = get_delivery(conn, id_)
    rows = [convert.row_json(row) for row in read_trail(conn, delivery.id)]
    lines = [{**row, "detail": waterfall.as_json(row["detail"])}.values() for row in rows]
    return csv_file([csv_lines([*rows[:1], *lines])], name=f"delivery-{delivery.id}")


@blueprint.get("/deliveries/<delivery_id>/attempts/<number>")
@requires("viewer")
@in_portal
def attempt(delivery_id: str, number: str) -> Response:
    """Show one attempt's request, response and timings."""
    which = read_attempt_number(number)
    id_ = locate_delivery(delivery_id)
    if is_portal():
        return _show(id_, replace(read_options(), attempt=which))
    context = read_page(id_, ViewOptions(tab="attempts"))
    return render("deliveries/attempt.html", **_read_attempt(context["story"], which), **context)


def _read_attempt(story: DetailedDelivery, which: int) -> dict[str, Any]:
    conn = connection()
    rows = timelines.read_attempt(conn, story.delivery.id, which)
    answer, fault = read_visible_response(story.delivery.id, which)
    exchange = read_exchange(
        rows,
        which,
        delivery=story.delivery,
        event=get_event(conn, story.delivery.event_id),
        subscription=story.about.subscription,
        response=answer,
    )
    then = explanation.describe(exchange.after, before=exchange.outcome) if exchange.after else ""
    return {"exchange": exchange, "fault": fault, "then": then}


def read_page(delivery_id: UUID, view: ViewOptions) -> dict[str, Any]:
    """Load the template context for the summary and the selected tab."""
    conn = connection()
    story = read_detailed(conn, delivery_id, before=view.before, limit=ROWS_AT_ONCE)
    delivery, about = story.delivery, story.about
    obstacle = explanation.why_not_sendable(about)
    shows_excerpt = delivery.last_error and not is_portal()
    context: dict[str, Any] = {
        "view": view,
        "node": shown_node(),
        "story": story,
        "delivery": delivery,
        "subscription": about.subscription,
        "timeline": story.timeline,
        "obstacle": obstacle,
        "refusals": read_refusals(conn, delivery.id),
        "is_held": explanation.is_held(delivery, about),
        "words": read_excerpt(delivery.id, delivery.attempt_count) if shows_excerpt else None,
        "actions": _available_actions(story),
        "causes": _read_causes(story) if is_portal() else (),
        "tabs": TABS,
        "label": None if is_portal() else _read_label(delivery.event_id),
        "link": url_for(
            "deliveries.show", delivery_id=delivery.id, _external=True, **view.params()
        ),
    }
    match view.tab:
        case "timeline":
            context |= _read_timeline_tab(story, view)
        case "attempts":
            stages = waterfall.stages(story.timeline)
            context["sent"] = [
                waterfall.sending(story.timeline, one) for one in stages if one.was_sent
            ]
        case "payload":
            context["event"] = get_event(conn, delivery.event_id)
            context["is_transformed"] = _is_transformed(delivery.id)
            context["by_api"] = replay_through_api(request.url_root.rstrip("/"), delivery.id)
        case _:
            context["lines"] = list(waterfall.lines(story.timeline))
            context["as_json"] = waterfall.as_json
            logged = ops.audit.list_logged(ctx, ActionFilter(target=str(delivery.id)))
            context["acts"] = [each.row for each in logged.rows]
    return context


def _read_timeline_tab(story: DetailedDelivery, view: ViewOptions) -> dict[str, Any]:
    """Draw the waterfall. The portal draws all attempts, with one attempt's details below."""
    timeline = story.timeline
    drawn = waterfall.draw(
        timeline,
        is_compressed=view.scale == "compressed",
        attempt=None if is_portal() else view.attempt,
        is_whole=view.all,
    )
    until = None if drawn.room_ms is None else _milliseconds(story.about.now) + drawn.room_ms
    context: dict[str, Any] = {
        "fall": drawn,
        "until": until,
        "shares": waterfall.shares(timeline),
        "lines": list(waterfall.lines(timeline)),
        "text": explanation.as_text(timeline.rows, timeline.fenced),
    }
    if is_portal() and (number := view.attempt or story.delivery.attempt_count):
        context |= _read_attempt(story, number)
    return context


def _read_label(event_id: UUID) -> Label:
    return read_labels(connection(), ctx.keyring, [event_id]).get(event_id, Label())


def _milliseconds(moment: datetime) -> int:
    return int(moment.timestamp() * 1000)


# Shell commands to copy. They never contain secrets.


def quote(text: str) -> str:
    """Quote text for a POSIX shell."""
    return "'" + text.replace("'", "'\\''") + "'"


def send_by_hand(
    *,
    url: str,
    signature: signing.Signature,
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
    is_inline = body is not None and len(body.encode()) <= MAX_INLINE
    masked = "  # fill in the masked parts" if "***" in url else ""
    body_out = 'printf %s "$BODY"' if is_inline else 'cat "$BODY"'
    lines = [
        "# This request is not signed, since the private key is never shown. A replay is signed."
        if signature.scheme == "ed25519"
        else "# export WEBHOOK_SECRET=… first: it is not shown here",
        *["# fill in the masked headers"] * any("***" in value for _, value in headers),
        f"URL={quote(url)}{masked}",
        f"BODY={quote(body or '' if is_inline else file_name)}",
        f"ID={quote(message_id)}; TS=$(date +%s)",
    ]
    commands, signed = _signing_commands(signature, body_out)
    lines += commands
    lines.append(f'{body_out} | curl -sS -i -X {method} "$URL" \\')
    lines += [f"  -H {quote(f'{name}: {value}')} \\" for name, value in headers]
    lines += [
        '  -H "webhook-id: $ID" -H "webhook-timestamp: $TS" \\',
        *(f'  -H {quote(name + ": ")}"{value}" \\' for name, value in signed.items()),
        *["  --cert client-certificate.pem --key client-key.pem \\"] * has_certificate,
        "  --data-binary @-",
    ]
    return "\n".join(lines)


def _signing_commands(
    signature: signing.Signature, body_out: str
) -> tuple[list[str], dict[str, str]]:
    """Return the commands that sign, and the headers with values for the shell to expand."""

    def mac(before: str, encoding: str, algorithm: str = "sha256") -> str:
        digest = (
            f'openssl dgst -{algorithm} -mac HMAC -macopt "$KEY" {_DIGEST_OUTPUT_OPTIONS[encoding]}'
        )
        return f'$({{ printf %s "{before}"; {body_out}; }} | {digest})'

    standard = f"v1,{mac('$ID.$TS.', 'base64')}"
    time = "${TS}000" if "_ms" in signature.content else "${TS}"
    headers = {"svix-id": "$ID"} if signature.scheme == "svix" else {}
    headers |= {signature.timestamp_header: time} if signature.timestamp_header else {}
    headers |= {signature.header: "$SIGNATURE"} if signature.header else {}
    if signature.scheme == "ed25519":
        return [], {}
    if signature.has_key_in_base64:
        headers |= {"webhook-signature": "$SIGNATURE"} if signature.with_standard else {}
        return [_BASE64_KEY_COMMAND, f'SIGNATURE="{standard}"'], headers
    before = re.sub(r'["$]', r"\\\g<0>", signature.before_body("\0")).replace("\0", time)
    value = mac(before, signature.encoding, signature.algorithm)
    prefix = quote(signature.prefix) if signature.is_single else '"t=$TS,v1="'
    lines = [_TEXT_KEY_COMMAND, f'SIGNATURE={prefix}"{value}"']
    if signature.with_standard:
        lines += [
            f"case $WEBHOOK_SECRET in whsec_*) {_BASE64_KEY_COMMAND};; esac",
            f'STANDARD="{standard}"',
        ]
        headers["webhook-signature"] = "$STANDARD"
    return lines, headers


def replay_through_api(base_url: str, delivery_id: object) -> str:
    """Return the command that replays a delivery."""
    return (
        f"curl -sS -X POST {quote(f'{base_url}/api/v1/deliveries/{delivery_id}/replay')} \\\n"
        '  -H "Authorization: Bearer $FENCEPOST_TOKEN" -H "Content-Type: application/json" \\\n'
        '  --data \'{"reason": ""}\''
    )


# Operator actions


@blueprint.get("/deliveries/<delivery_id>/confirm/<name>")
@requires("operator")
@in_portal
def confirm(delivery_id: str, name: str) -> Response:
    """Ask for confirmation of an action."""
    return _confirmation(locate_delivery(delivery_id), name)


@blueprint.post("/deliveries/<delivery_id>/<any(replay, discard):name>")
@requires("operator")
@in_portal
def act(delivery_id: str, name: str) -> BaseResponse:
    """Replay or discard a delivery."""
    id_ = locate_delivery(delivery_id)
    if is_portal() and (name != "replay" or get_delivery(connection(), id_).discarded_at):
        return _confirmation(id_, name, status=409)
    do = ops.deliveries.replay if name == "replay" else ops.deliveries.discard
    try:
        do(ctx, id_, reason=request.form.get("reason"))
    except InvalidInputError as error:
        return _confirmation(id_, name, faults={error.field: str(error)}, status=422)
    except ConflictError:
        if not is_portal():
            raise
        if explanation.why_not_sendable(read_detailed(connection(), id_, limit=1).about):
            return _confirmation(id_, name, status=409)
        # The delivery is already being sent, as after a double click. Its page shows that.
    return go(url_for("deliveries.show", delivery_id=id_))


@blueprint.post("/deliveries/<delivery_id>/payload/reveal")
@requires("operator")
def reveal(delivery_id: str) -> Response:
    """Show or download the payload and any transformed body, after recording the access."""
    id_ = locate_delivery(delivery_id)
    try:
        if request.form.get("as") in {"file", "body"}:
            return _download(id_, is_body=request.form["as"] == "body")
        revealed = ops.payloads.reveal(ctx, id_)
        body = ops.payloads.reveal_body(ctx, id_) if _is_transformed(id_) else None
    except ConflictError as error:
        context = read_page(id_, ViewOptions(tab="payload"))
        return render("deliveries/payload.html", status=409, fault=str(error), **context)
    context = read_page(id_, ViewOptions(tab="payload"))
    content_type = revealed.event.content_type
    context["content"] = sent = read_content(revealed.payload, Encoding(content_type))
    file_name = _file_name(f"event-{revealed.event.id}", content_type)
    if body is not None:
        context |= _show_body(body)
        sent = context["body"]
        content_type = body.content_type
        file_name = _file_name(f"body-{id_}", content_type)
    command = _command(context["story"], sent, content_type, file_name, revealed.event.tenant)
    return render("deliveries/payload.html", command=command, **context)


def _command(
    story: DetailedDelivery, content: Content, content_type: str, file_name: str, tenant: str | None
) -> str:
    subscription = story.about.subscription
    return send_by_hand(
        url=subscription.endpoint_masked,
        signature=subscription.signature,
        message_id=str(story.delivery.event_id),
        method=subscription.http_method,
        headers=headers_to_copy(story.delivery, subscription, content_type, tenant),
        body=content.text if content.fits_a_command else None,
        file_name=file_name,
        has_certificate=subscription.certificate_expires_at is not None,
    )


def _download(delivery_id: UUID, *, is_body: bool) -> Response:
    if is_body:
        body = ops.payloads.reveal_body(ctx, delivery_id)
        data = body.data
        name = _file_name(f"body-{delivery_id}", body.content_type)
    else:
        revealed = ops.payloads.reveal(ctx, delivery_id)
        event = revealed.event
        data = revealed.payload
        name = _file_name(f"event-{event.id}", event.content_type)
    response = make_response(data)
    response.headers["Content-Type"] = "application/octet-stream"
    response.headers["Content-Disposition"] = f'attachment; filename="{name}"'
    return response


def _file_name(stem: str, content_type: str) -> str:
    media_type = content_type.partition(";")[0].strip().lower()
    return f"{stem}.{_SUFFIXES.get(media_type, 'bin')}"


def _available_actions(story: DetailedDelivery) -> list[actions.Action]:
    possible = actions.of_delivery(
        story.delivery.current_state,
        is_discarded=story.delivery.discarded_at is not None,
        is_sendable=explanation.why_not_sendable(story.about) is None,
    )
    return [each for each in possible if _is_offered(each.name)]


def _is_offered(name: str) -> bool:
    return name == "replay" or (name == "discard" and not is_portal())


def _confirmation(
    delivery_id: UUID, name: str, *, faults: Mapping[str, str] | None = None, status: int = 200
) -> Response:
    if not _is_offered(name):
        abort(404)
    told = read_detailed(connection(), delivery_id, limit=1)
    context: dict[str, Any] = {
        "delivery": told.delivery,
        "action": next((one for one in _available_actions(told) if one.name == name), None),
        "obstacle": told.explanation.next
        if is_portal()
        else explanation.why_not_sendable(told.about),
        "name": name,
        "faults": faults,
        "reason": request.form.get("reason", ""),
    }
    return render("deliveries/confirm.html", status=status, **context)

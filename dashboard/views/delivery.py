"""``/deliveries/<id>``: one delivery, why it is where it is, and everything that led there."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final
from uuid import UUID

from flask import Response, abort, g, jsonify, make_response, request, url_for
from werkzeug.wrappers import Response as BaseResponse

from fencepost.dashboard import actions
from fencepost.dashboard.acting import acting
from fencepost.dashboard.auth import Role, requires
from fencepost.dashboard.charts import waterfall
from fencepost.dashboard.database import connection
from fencepost.dashboard.exchange import (
    Content,
    Encoding,
    headers_to_copy,
    read_content,
    read_exchange,
)
from fencepost.dashboard.htmx import go, render, render_region
from fencepost.dashboard.lists import csv_file, csv_lines
from fencepost.dashboard.names import read_attempt_number, read_id
from fencepost.dashboard.revealing import read_words
from fencepost.dashboard.revealing import reveal as open_payload
from fencepost.dashboard.runtime import runtime
from fencepost.dashboard.views.deliveries import blueprint
from fencepost.deliveries import explanation
from fencepost.deliveries.filters import ActionFilter
from fencepost.errors import (
    ConflictError,
    InvalidInputError,
    KeyUnavailableError,
    UndecryptableError,
)
from fencepost.shapes import convert
from fencepost.store import deliveries
from fencepost.store.audit import list_actions
from fencepost.store.deliveries import get_delivery, read_trail
from fencepost.store.events import get_event
from fencepost.store.refused import read_refusals
from fencepost.store.timelines import (
    ROWS_AT_ONCE,
    Revealed,
    Story,
    open_response,
    read_attempt,
    read_story,
)
from fencepost.store.timelines import Response as Answer
from fencepost.subscriptions import signing

TABS: Final = {
    "timeline": "Timeline",
    "attempts": "Attempts",
    "payload": "Payload",
    "audit": "Audit",
}
_SCALES: Final = ("linear", "compressed")


@dataclass(frozen=True, slots=True)
class Asked:
    """What the address asks for.

    Attributes:
        tab: which part of the page.
        scale: of the time axis.
        attempt: the one that the axis shows alone; None: all.
        before: the rows with a smaller ``seq``; None: the newest.
        all: leave no stage of a long story out.
        until: when the open bars of the page as it was drawn reach its end, milliseconds.
    """

    tab: str = "timeline"
    scale: str = "linear"
    attempt: int | None = None
    before: int | None = None
    all: bool = False
    until: int | None = None

    def params(self, **other: object) -> dict[str, Any]:
        """Give the parameters of an address that differs from this one in ``other``."""
        given = {
            "tab": self.tab, "scale": self.scale, "attempt": self.attempt, "before": self.before,
            "all": 1 if self.all else None, **other,
        }  # fmt: skip
        defaults = {"tab": "timeline", "scale": "linear"}
        return {
            name: value
            for name, value in given.items()
            if value is not None and value != defaults.get(name)
        }


def read_asked() -> Asked:
    """Read the address; InvalidInputError names the parameter that is at fault."""
    return Asked(
        tab=_one_of("tab", tuple(TABS)),
        scale=_one_of("scale", _SCALES),
        attempt=_number("attempt"),
        before=_number("before"),
        all=request.args.get("all") == "1",
        until=_number("until"),
    )


def _one_of(name: str, values: tuple[str, ...]) -> str:
    given = request.args.get(name) or values[0]
    if given not in values:
        raise InvalidInputError(name, f"{name} is one of {', '.join(values)}.")
    return given


def _number(name: str) -> int | None:
    given = request.args.get(name)
    if not given:
        return None
    if not (given.isascii() and given.isdecimal() and len(given) <= 15):  # noqa: PLR2004
        raise InvalidInputError(name, f"{name} is a whole number.")
    return int(given)


@blueprint.get("/deliveries/<delivery_id>")
@requires("viewer")
def show(delivery_id: str) -> Response:
    """Show one delivery: the tab that the address names."""
    asked = read_asked()
    found = read_page(read_id(delivery_id, "delivery"), asked)
    return render(f"deliveries/{asked.tab}.html", **found)


@blueprint.get("/_f/deliveries/<delivery_id>/timeline")
@requires("viewer")
def timeline_region(delivery_id: str) -> Response:
    """Refresh the timeline."""
    return _region(delivery_id, "deliveries/timeline.html", "timeline")


@blueprint.get("/_f/deliveries/<delivery_id>/head")
@requires("viewer")
def head_region(delivery_id: str) -> Response:
    """Refresh what stands above the other tabs."""
    return _region(delivery_id, "deliveries/_tab.html", "head")


def _region(delivery_id: str, template: str, block: str) -> Response:
    asked = read_asked()
    found = read_page(read_id(delivery_id, "delivery"), asked)
    told: Story = found["story"]
    version = (
        told.delivery.seq, len(told.timeline.fenced), told.explanation, found["obstacle"],
        found["refusals"], request.query_string, str(g.actor.role),
        asked.until is not None and _milliseconds(told.about.now) >= asked.until,
    )  # fmt: skip
    return render_region(template, block, version=version, **found)


@blueprint.get("/deliveries/<delivery_id>/timeline.json")
@requires("viewer")
def as_json(delivery_id: str) -> Response:
    """Give the whole timeline as the API does, to a browser that is logged in."""
    told = read_story(connection(), read_id(delivery_id, "delivery"))
    return jsonify(convert.timeline_json(told.timeline, told.explanation))


@blueprint.get("/deliveries/<delivery_id>/trail.csv")
@requires("viewer")
def as_csv(delivery_id: str) -> Response:
    """Give every row of the trail for a spreadsheet."""
    conn = connection()
    delivery = get_delivery(conn, read_id(delivery_id, "delivery"))
    rows = [convert.row_json(row) for row in read_trail(conn, delivery.id)]
    lines = [{**row, "detail": waterfall.as_json(row["detail"])}.values() for row in rows]
    return csv_file([csv_lines([*rows[:1], *lines])], name=f"delivery-{delivery.id}")


@blueprint.get("/deliveries/<delivery_id>/attempts/<number>")
@requires("viewer")
def attempt(delivery_id: str, number: str) -> Response:
    """Show one attempt: the request, the answer, and how long each step took."""
    which = read_attempt_number(number)
    found = read_page(read_id(delivery_id, "delivery"), Asked(tab="attempts"))
    told: Story = found["story"]
    conn = connection()
    rows = read_attempt(conn, told.delivery.id, which)
    answer, fault = _answer(told.delivery.id, which)
    exchange = read_exchange(
        rows,
        which,
        delivery=told.delivery,
        event=get_event(conn, told.delivery.event_id),
        subscription=told.about.subscription,
        response=answer,
    )
    then = explanation.describe(exchange.after, before=exchange.outcome) if exchange.after else ""
    return render("deliveries/attempt.html", exchange=exchange, fault=fault, then=then, **found)


def _answer(delivery_id: UUID, number: int) -> tuple[Answer | None, str | None]:
    """Open the kept answer for those who may see it; else say why it cannot be shown."""
    if not g.actor.role.may(Role.OPERATOR):
        return None, "Answers are shown to operators."
    try:
        return open_response(connection(), runtime().endpoint_keyring, delivery_id, number), None
    except (KeyUnavailableError, UndecryptableError) as error:
        return None, f"The answer cannot be opened: {error}."


def read_page(delivery_id: UUID, asked: Asked) -> dict[str, Any]:
    """Read what all tabs of a delivery show, and what the one that is asked for needs."""
    conn = connection()
    told = read_story(conn, delivery_id, before=asked.before, limit=ROWS_AT_ONCE)
    delivery, about = told.delivery, told.about
    obstacle = explanation.why_not_sendable(about)
    found: dict[str, Any] = {
        "asked": asked,
        "story": told,
        "delivery": delivery,
        "subscription": about.subscription,
        "timeline": told.timeline,
        "obstacle": obstacle,
        "refusals": read_refusals(conn, delivery.id),
        "is_held": explanation.is_held(delivery, about),
        "words": read_words(delivery.id, delivery.attempt_count) if delivery.last_error else None,
        "actions": actions.of_delivery(
            delivery.current_state,
            is_discarded=delivery.discarded_at is not None,
            is_sendable=obstacle is None,
        ),
        "tabs": TABS,
        "link": url_for(
            "deliveries.show", delivery_id=delivery.id, _external=True, **asked.params()
        ),
    }
    match asked.tab:
        case "timeline":
            drawn = waterfall.draw(
                told.timeline,
                is_compressed=asked.scale == "compressed",
                attempt=asked.attempt,
                is_whole=asked.all,
            )
            found |= {
                "fall": drawn,
                "until": _until(about.now, drawn.room_ms),
                "shares": waterfall.shares(told.timeline),
                "lines": list(waterfall.lines(told.timeline)),
                "text": explanation.as_text(told.timeline.rows, told.timeline.fenced),
            }
        case "attempts":
            stages = waterfall.stages(told.timeline)
            found["sent"] = [
                waterfall.sending(told.timeline, one) for one in stages if one.was_sent
            ]
        case "payload":
            found["event"] = get_event(conn, delivery.event_id)
            found["by_api"] = replay_through_api(request.url_root.rstrip("/"), delivery.id)
        case _:
            found["lines"] = list(waterfall.lines(told.timeline))
            found["as_json"] = waterfall.as_json
            found["acts"] = list_actions(conn, ActionFilter(target=str(delivery.id))).rows
    return found


def _until(now: datetime, room_ms: int | None) -> int | None:
    return None if room_ms is None else _milliseconds(now) + room_ms


def _milliseconds(moment: datetime) -> int:
    return int(moment.timestamp() * 1000)


# Commands to copy: a request sent by hand, a replay through the API. No secret is in them.

MOST_INLINE: Final = 8_192
"""Bytes of a body that a command carries itself; a larger one comes from a file."""

_STANDARD_KEY: Final = (
    'KEY=hexkey:$(printf %s "${WEBHOOK_SECRET#whsec_}" | openssl base64 -d -A'
    " | od -An -v -tx1 | tr -d ' \\n')"
)  # fmt: skip
_TEXT_KEY: Final = 'KEY="key:$WEBHOOK_SECRET"'
_DIGEST: Final = 'openssl dgst -sha256 -mac HMAC -macopt "$KEY"'


def quote(text: str) -> str:
    """Quote for a shell so that nothing in it is more than a character."""
    return "'" + text.replace("'", "'\\''") + "'"


def send_by_hand(
    *,
    url: str,
    scheme: str,
    signature_header: str,
    message_id: str,
    headers: Sequence[tuple[str, str]],
    body: str | None,
    file_name: str,
) -> str:
    """Write the commands that send a request again, signed anew with a secret of the reader's.

    Args:
        url: as people see it; what is masked in it is for the reader to fill in.
        scheme: of the signature.
        signature_header: where it goes.
        message_id: the ``webhook-id``.
        headers: the others, without the timestamp.
        body: exactly; None: it is read from a file, which is not written here.
        file_name: of that file.
    """
    is_inline = body is not None and len(body.encode()) <= MOST_INLINE
    masked = "  # complete what is masked" if "***" in url else ""
    body_out = 'printf %s "$BODY"' if is_inline else 'cat "$BODY"'
    lines = [
        "# export WEBHOOK_SECRET=… first: it is not shown here",
        f"URL={quote(url)}{masked}",
        f"BODY={quote(body or '' if is_inline else file_name)}",
        f"ID={quote(message_id)}; TS=$(date +%s)",
    ]
    if scheme == "standard":
        signed = 'printf "%s.%s." "$ID" "$TS"'
        encoded = f"{_DIGEST} -binary | openssl base64 -A"
        lines += [_STANDARD_KEY, f'SIGNATURE="v1,$({{ {signed}; {body_out}; }} | {encoded})"']
    else:
        signed = f'printf "{"t=" if scheme == "prefixed" else ""}%s." "$TS"'
        in_hex = f'{_DIGEST} -r | cut -d" " -f1'
        lines += [_TEXT_KEY, f'SIGNATURE="t=$TS,v1=$({{ {signed}; {body_out}; }} | {in_hex})"']
    lines.append(f'{body_out} | curl -sS -i -X POST "$URL" \\')
    lines += [f"  -H {quote(f'{name}: {value}')} \\" for name, value in headers]
    lines += [
        '  -H "webhook-id: $ID" -H "webhook-timestamp: $TS" \\',
        f'  -H "{signature_header}: $SIGNATURE" \\',
        "  --data-binary @-",
    ]
    return "\n".join(lines)


def replay_through_api(base_url: str, delivery_id: object) -> str:
    """Write the command that replays a delivery."""
    return "\n".join(
        [
            f"curl -sS -X POST {quote(f'{base_url}/api/v1/deliveries/{delivery_id}/replay')} \\",
            '  -H "Authorization: Bearer $FENCEPOST_TOKEN" -H "Content-Type: application/json" \\',
            '  --data \'{"reason": ""}\'',
        ]
    )


# What an operator can do to one delivery: replay it, discard it, look at its payload.

_SUFFIXES: Final = {"application/json": "json", "text/plain": "txt", "application/xml": "xml"}


@blueprint.get("/deliveries/<delivery_id>/confirm/<name>")
@requires("operator")
def confirm(delivery_id: str, name: str) -> Response:
    """Ask before something is done to a delivery."""
    return _ask(read_id(delivery_id, "delivery"), name)


@blueprint.post("/deliveries/<delivery_id>/<any(replay, discard):name>")
@requires("operator")
def act(delivery_id: str, name: str) -> BaseResponse:
    """Do it, and show what became of it."""
    found = read_id(delivery_id, "delivery")
    do = deliveries.replay_delivery if name == "replay" else deliveries.discard_delivery
    reason = request.form.get("reason")
    try:
        with acting(f"delivery.{name}", found, asked={"reason": reason}) as (conn, actor):
            do(conn, found, actor=actor, reason=reason)
    except InvalidInputError as error:
        return _ask(found, name, faults={error.field: str(error)}, status=422)
    return go(url_for("deliveries.show", delivery_id=found))


@blueprint.post("/deliveries/<delivery_id>/payload/reveal")
@requires("operator")
def reveal(delivery_id: str) -> Response:
    """Show the payload, or hand it out as a file; who looked is on record before it is shown."""
    wanted = read_id(delivery_id, "delivery")
    fault, revealed = None, None
    try:
        revealed = open_payload(wanted)
    except ConflictError as error:
        fault = str(error)
    if revealed is not None and request.form.get("as") == "file":
        return _as_file(revealed)
    found = read_page(wanted, Asked(tab="payload"))
    if revealed is not None:
        content = read_content(revealed.payload, Encoding(revealed.event.content_type))
        found |= {"content": content, "command": _command(found["story"], revealed, content)}
    return render("deliveries/payload.html", status=409 if fault else 200, fault=fault, **found)


def _command(told: Story, revealed: Revealed, content: Content) -> str:
    event, subscription = revealed.event, told.about.subscription
    return send_by_hand(
        url=subscription.endpoint_masked,
        scheme=subscription.signature_scheme,
        signature_header=signing.header_name(
            subscription.signature_scheme, subscription.signature_header
        ),
        message_id=str(event.id),
        headers=headers_to_copy(told.delivery, event, told.delivery.attempt_count + 1),
        body=content.text if content.fits_a_command else None,
        file_name=_file_name(revealed),
    )


def _as_file(revealed: Revealed) -> Response:
    response = make_response(revealed.payload)
    response.headers["Content-Type"] = "application/octet-stream"
    response.headers["Content-Disposition"] = f'attachment; filename="{_file_name(revealed)}"'
    return response


def _file_name(revealed: Revealed) -> str:
    media_type = revealed.event.content_type.partition(";")[0].strip().lower()
    return f"event-{revealed.event.id}.{_SUFFIXES.get(media_type, 'bin')}"


def _ask(
    delivery_id: UUID, name: str, *, faults: Mapping[str, str] | None = None, status: int = 200
) -> Response:
    if name not in {action.name for action in actions.OF_DELIVERIES.values()}:
        abort(404)
    told = read_story(connection(), delivery_id, limit=1)
    obstacle = explanation.why_not_sendable(told.about)
    possible = actions.of_delivery(
        told.delivery.current_state,
        is_discarded=told.delivery.discarded_at is not None,
        is_sendable=obstacle is None,
    )
    context: dict[str, Any] = {
        "delivery": told.delivery,
        "action": next((one for one in possible if one.name == name), None),
        "obstacle": obstacle,
        "name": name,
        "faults": faults,
        "reason": request.form.get("reason", ""),
    }
    return render("deliveries/confirm.html", status=status, **context)

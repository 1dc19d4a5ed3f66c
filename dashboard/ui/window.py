"""The From and To controls: times typed in the reader's zone become instants in the URL."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, time, timedelta, tzinfo
from typing import Final
from urllib.parse import urlencode

from flask import Flask, g, redirect, request, url_for
from werkzeug.datastructures import MultiDict
from werkzeug.wrappers import Response as BaseResponse

from fencepost import operations as ops
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.database import connection
from fencepost.dashboard.runtime import word
from fencepost.dashboard.ui import presentation, zones
from fencepost.deliveries.filters import ids, moment, moment_texts
from fencepost.errors import InvalidInputError
from fencepost.events import check_tenant
from fencepost.store.history.outages import find_start, find_start_of_tenant

CUSTOM: Final = "custom"
LAST_SUCCESS: Final = "last-success"
YESTERDAY: Final = "yesterday"
QUICK: Final[Mapping[str, str]] = {
    "-15m": "last 15 minutes",
    "-1h": "last hour",
    "-6h": "last 6 hours",
    "-1d": "last 24 hours",
    "-7d": "last 7 days",
    "-30d": "last 30 days",
}
FIELDS: Final = ("from", "to", "from_at", "to_at", "tz", "shown")
_YEARS: Final = range(1970, 9999)


@dataclass(frozen=True, slots=True)
class Controls:
    """The values of the controls."""

    choices: Mapping[str, str]
    chosen: str
    from_at: str
    to_at: str
    zone: str
    shown: str
    """The bounds and inputs as rendered, to detect edits without JavaScript. An unchanged input
    keeps its exact instant, and an edited input overrides the preset range.
    """

    @property
    def in_words(self) -> str:
        """The time range as text, for the label of its button."""
        first, last = (text.replace("T", " ") for text in (self.from_at, self.to_at))
        if self.chosen != CUSTOM:
            return self.choices[self.chosen] + f" to {last}" * bool(last)
        return f"{first} to {last or 'now'}" if first else f"Before {last}"


def controls(
    since: str | None,
    until: str | None,
    *,
    any_time: bool,
    last_success: bool,
    typed: Mapping[str, str] | None,
) -> Controls:
    """Return the controls for the parameters ``from`` and ``to``, or as they were ``typed``."""
    since, until = since or "", until or ""
    choices = ({"": "any time"} if any_time else {}) | {**QUICK, YESTERDAY: "yesterday"}
    choices |= {LAST_SUCCESS: "since the last success"} if last_success else {}
    choices = {value: text.capitalize() for value, text in (choices | {CUSTOM: "custom"}).items()}
    if typed and "shown" in typed:
        chosen, from_at, to_at = (typed.get(name, "") for name in ("from", "from_at", "to_at"))
        return Controls(choices, chosen, from_at, to_at, str(_zone_of(typed)), typed["shown"])
    chosen = since if since in choices and (since or not until) else CUSTOM
    from_at = _as_input(since) if chosen == CUSTOM else ""
    to_at = _as_input(until)
    shown = f"{since},{until},{from_at},{to_at}"
    return Controls(choices, chosen, from_at, to_at, str(zones.zone()), shown)


def _as_input(text: str) -> str:
    try:
        bound = moment("from", text or None)
        if bound is None:
            return ""
        return f"{_pin(bound).astimezone(zones.zone()):%Y-%m-%dT%H:%M}"
    except (InvalidInputError, OverflowError):
        return ""


def read(
    form: MultiDict[str, str], *, sub: object = None, tenant: str | None = None
) -> tuple[str, str]:
    """Return the parameters ``from`` and ``to`` for submitted controls. Either may be empty.

    ``sub`` and ``tenant`` take precedence over the form's in finding the last success. Raises
    InvalidInputError for the field ``from`` or ``to``.
    """
    was_since, was_until, was_from_at, was_to_at, *_ = f"{form.get('shown', '')},,,".split(",")
    chosen, from_at, to_at = (form.get(name, "") for name in ("from", "from_at", "to_at"))
    is_new_choice = chosen not in {CUSTOM, was_since}
    if from_at and from_at != was_from_at:
        since = _instant("from", from_at, _zone_of(form))
    elif chosen == YESTERDAY:
        since = _midnight(_zone_of(form), days_ago=1)
    elif chosen == LAST_SUCCESS:
        subs = [str(sub)] if sub else form.getlist("sub")
        since = _last_success(subs, [tenant] if tenant else form.getlist("tenant"))
    elif chosen == CUSTOM:
        since = was_since if from_at else ""
    else:
        since = chosen
    if to_at != was_to_at:
        until = to_at and _instant("to", to_at, _zone_of(form))
    elif chosen == YESTERDAY:
        until = _midnight(_zone_of(form), days_ago=0)
    else:
        until = form.get("to", "" if is_new_choice else was_until)
    _check_period(since, until)
    return since, until


def _check_period(since: str, until: str) -> None:
    first = moment("from", since or None)
    last = moment("to", until or None)
    if first is not None and last is not None:
        check_order(_pin(first), _pin(last))


def check_order(since: datetime, until: datetime) -> None:
    """Raise InvalidInputError if a window is empty."""
    if since >= until:
        first, last = presentation.minute(since), presentation.minute(until)
        raise InvalidInputError("from", f"From ({first}) must be earlier than To ({last}).")


def _pin(bound: datetime | timedelta) -> datetime:
    return (g.get("now") or datetime.now(UTC)) - bound if isinstance(bound, timedelta) else bound


def _zone_of(form: Mapping[str, str]) -> tzinfo:
    """Return the time zone that the form was shown in. Another tab may have changed the setting."""
    return zones.named(form["tz"]) if form.get("tz") in zones.known() else zones.zone()


def _instant(name: str, text: str, zone: tzinfo) -> str:
    """Convert a typed local time to UTC. If DST makes it ambiguous, choose the wider window."""
    try:
        typed: datetime | None = datetime.fromisoformat(text)
    except ValueError:
        typed = None
    if typed is None or typed.year not in _YEARS:
        raise InvalidInputError(
            name, f"{name.title()} must be a date and time such as 2026-11-30 16:55."
        )
    if typed.tzinfo is not None:
        return moment_texts(typed)[0]
    at = typed.replace(tzinfo=zone, fold=int(name == "to")).astimezone(UTC)
    if at.astimezone(zone).replace(tzinfo=None) != typed:
        raise InvalidInputError(
            name,
            f"{typed:%Y-%m-%d %H:%M} does not exist in {zone}, because the clocks went forward. "
            "Enter an earlier or a later time.",
        )
    return moment_texts(at)[0]


def _midnight(zone: tzinfo, *, days_ago: int) -> str:
    day = _pin(timedelta()).astimezone(zone).date() - timedelta(days=days_ago)
    return moment_texts(datetime.combine(day, time(), zone))[0]


def _last_success(subs: Sequence[str], tenants: Sequence[str]) -> str:
    chosen = ids("sub", filter(None, subs))
    tenants = [check_tenant(each) for each in tenants if each] or [g.actor.tenant]
    if len(chosen) == 1:
        start = find_start(connection(), chosen[0], ops.statistics.on_nodes(ctx))
    elif not chosen and len(tenants) == 1 and tenants[0]:
        start = find_start_of_tenant(
            connection(), tenants[0], ops.statistics.on_nodes(ctx, tenants[0])
        )
    else:
        what = word("subscription") + ("" if g.actor.tenant else " or tenant")
        raise InvalidInputError("from", f"Choose one {what} to start from its last success.")
    return moment_texts(start)[0]


def init_app(app: Flask) -> None:
    """Resolve the controls of GET forms before their views run."""
    app.jinja_env.globals["window_controls"] = controls
    app.before_request(_redirect_to_instants)


def _redirect_to_instants() -> BaseResponse | None:
    """Redirect to a URL that means the same to a reader in any zone, on any later day."""
    args = request.args
    is_submitted = "from_at" in args or args.get("from") in {LAST_SUCCESS, YESTERDAY}
    if request.method != "GET" or not is_submitted or g.get("now") is None:
        return None
    of_page = request.view_args or {}
    since, until = read(args, sub=of_page.get("subscription_id"), tenant=of_page.get("tenant"))
    query = [
        (name, value) for name, value in args.items(multi=True) if value and name not in FIELDS
    ]
    query += [("from", since), *([("to", until)] if until else [])]
    return redirect(
        f"{url_for(str(request.endpoint), **of_page)}?{urlencode(query, safe=':')}", 303
    )

"""The From and To controls: times typed in the reader's zone become instants in the URL."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, time, timedelta, tzinfo
from typing import Final
from urllib.parse import urlencode, urlsplit

from flask import Flask, g, redirect, request, url_for
from werkzeug.datastructures import MultiDict
from werkzeug.wrappers import Response as BaseResponse

from fencepost.dashboard.db.database import current_request_connection
from fencepost.dashboard.runtime import portal_or_dashboard_noun
from fencepost.dashboard.ui import presentation, zones
from fencepost.deliveries.filters import (
    format_time_bound,
    parse_ids,
    parse_time_bound,
    to_absolute_time,
)
from fencepost.errors import InvalidInputError
from fencepost.events import check_tenant_id
from fencepost.store.history.outages import find_endpoint_outage_start, find_tenant_outage_start

CUSTOM_RANGE_CHOICE: Final = "custom"
SINCE_LAST_SUCCESS_CHOICE: Final = "last-success"
NOTHING_PICKED: Final = "none"
YESTERDAY_RANGE_CHOICE: Final = "yesterday"
PRESET_RANGE_LABELS: Final[Mapping[str, str]] = {
    "-15m": "last 15 minutes",
    "-1h": "last hour",
    "-6h": "last 6 hours",
    "-1d": "last 24 hours",
    "-7d": "last 7 days",
    "-30d": "last 30 days",
    "-90d": "last 90 days",
    "-395d": "last 13 months",
}
TIME_RANGE_FIELDS: Final = ("from", "to", "from_at", "to_at", "tz", "shown")
_VALID_YEARS: Final = range(1970, 9999)


@dataclass(frozen=True, slots=True)
class TimeRangeControls:
    """The values of a form's From and To controls."""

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
        if self.chosen != CUSTOM_RANGE_CHOICE:
            label = self.choices[self.chosen]
            return f"{label} to {last}" if last else label
        return f"{first} to {last or 'now'}" if first else f"Before {last}"


def time_range_controls(
    since: str | None,
    until: str | None,
    *,
    any_time: bool,
    last_success: bool,
    typed: Mapping[str, str] | None,
    automatic: bool = False,
) -> TimeRangeControls:
    """Return the controls for the parameters ``from`` and ``to``, or as they were ``typed``."""
    since = since or ""
    until = until or ""
    choices = {"": "any time"} if any_time else {}
    if automatic:
        choices[""] = "automatic"
    choices |= {**PRESET_RANGE_LABELS, YESTERDAY_RANGE_CHOICE: "yesterday"}
    if last_success:
        choices[SINCE_LAST_SUCCESS_CHOICE] = "since the last success"
    choices[CUSTOM_RANGE_CHOICE] = "custom"
    choices = {value: text.capitalize() for value, text in choices.items()}
    if typed and "shown" in typed:
        chosen, from_at, to_at = (typed.get(name, "") for name in ("from", "from_at", "to_at"))
        return TimeRangeControls(
            choices, chosen, from_at, to_at, str(_time_zone_of_form(typed)), typed["shown"]
        )
    is_preset = since in choices and (since or not until)
    chosen = since if is_preset else CUSTOM_RANGE_CHOICE
    from_at = _to_datetime_local_value(since) if chosen == CUSTOM_RANGE_CHOICE else ""
    to_at = _to_datetime_local_value(until)
    shown = f"{since},{until},{from_at},{to_at}"
    return TimeRangeControls(choices, chosen, from_at, to_at, str(zones.request_time_zone()), shown)


def _to_datetime_local_value(text: str) -> str:
    try:
        bound = parse_time_bound("from", text or None)
        if bound is None:
            return ""
        return (
            f"{_time_bound_to_datetime(bound).astimezone(zones.request_time_zone()):%Y-%m-%dT%H:%M}"
        )
    except InvalidInputError, OverflowError:
        return ""


def read_time_range(
    form: MultiDict[str, str], *, sub: object = None, tenant: str | None = None
) -> tuple[str, str]:
    """Return the parameters ``from`` and ``to`` for submitted controls. Either may be empty.

    ``sub`` and ``tenant`` take precedence over the form's in finding the last success. Raises
    InvalidInputError for the field ``from`` or ``to``.
    """
    was_since, was_until, was_from_at, was_to_at, *_ = f"{form.get('shown', '')},,,".split(",")
    chosen, from_at, to_at = (form.get(name, "") for name in ("from", "from_at", "to_at"))
    is_new_choice = chosen not in {CUSTOM_RANGE_CHOICE, was_since}
    if from_at and from_at != was_from_at:
        since = _local_time_to_utc("from", from_at, _time_zone_of_form(form))
    elif chosen == YESTERDAY_RANGE_CHOICE:
        since = _midnight_days_ago(_time_zone_of_form(form), days_ago=1)
    elif chosen == SINCE_LAST_SUCCESS_CHOICE:
        subs = [str(sub)] if sub else form.getlist("sub")
        tenants = [tenant] if tenant else form.getlist("tenant")
        since = _outage_start_time_bound(subs, tenants)
    elif chosen == CUSTOM_RANGE_CHOICE:
        since = was_since if from_at else ""
    else:
        since = chosen
    if to_at != was_to_at:
        until = to_at and _local_time_to_utc("to", to_at, _time_zone_of_form(form))
    elif chosen == YESTERDAY_RANGE_CHOICE:
        until = _midnight_days_ago(_time_zone_of_form(form), days_ago=0)
    else:
        default_until = "" if is_new_choice else was_until
        until = form.get("to", default_until)
    _check_from_before_to(since, until)
    return since, until


def _check_from_before_to(since: str, until: str) -> None:
    first = parse_time_bound("from", since or None)
    last = parse_time_bound("to", until or None)
    if first is not None and last is not None:
        check_start_before_end(_time_bound_to_datetime(first), _time_bound_to_datetime(last))


def check_start_before_end(since: datetime, until: datetime) -> None:
    """Raise InvalidInputError unless a time range starts before it ends."""
    if since >= until:
        first = presentation.format_time_to_minute(since)
        last = presentation.format_time_to_minute(until)
        raise InvalidInputError("from", f"From ({first}) must be earlier than To ({last}).")


def _time_bound_to_datetime(bound: datetime | timedelta) -> datetime:
    return to_absolute_time(bound, g.get("now") or datetime.now(UTC))


def _time_zone_of_form(form: Mapping[str, str]) -> tzinfo:
    """Return the time zone that the form was shown in. Another tab may have changed the setting."""
    if form.get("tz") in zones.known_zone_names():
        return zones.zone_by_name(form["tz"])
    return zones.request_time_zone()


def _local_time_to_utc(name: str, text: str, zone: tzinfo) -> str:
    """Convert a typed local time to UTC. If DST makes it ambiguous, choose the wider window."""
    try:
        typed: datetime | None = datetime.fromisoformat(text)
    except ValueError:
        typed = None
    if typed is None or typed.year not in _VALID_YEARS:
        raise InvalidInputError(
            name, f"{name.title()} must be a date and time such as 2026-11-30 16:55."
        )
    if typed.tzinfo is not None:
        return format_time_bound(typed)[0]
    at = typed.replace(tzinfo=zone, fold=int(name == "to")).astimezone(UTC)
    if at.astimezone(zone).replace(tzinfo=None) != typed:
        raise InvalidInputError(
            name,
            f"{typed:%Y-%m-%d %H:%M} does not exist in {zone}, because the clocks went forward. "
            "Enter an earlier or a later time.",
        )
    return format_time_bound(at)[0]


def _midnight_days_ago(zone: tzinfo, *, days_ago: int) -> str:
    day = _time_bound_to_datetime(timedelta()).astimezone(zone).date() - timedelta(days=days_ago)
    return format_time_bound(datetime.combine(day, time(), zone))[0]


def _outage_start_time_bound(subs: Sequence[str], tenants: Sequence[str]) -> str:
    subscription_ids = parse_ids("sub", filter(None, subs))
    tenants = [check_tenant_id(each) for each in tenants if each] or [g.actor.tenant]
    if len(subscription_ids) == 1:
        start = find_endpoint_outage_start(current_request_connection(), subscription_ids[0])
    elif not subscription_ids and len(tenants) == 1 and tenants[0]:
        start = find_tenant_outage_start(current_request_connection(), tenants[0])
    else:
        noun = portal_or_dashboard_noun("subscription")
        if not g.actor.tenant:
            noun += " or tenant"
        raise InvalidInputError("from", f"Choose one {noun} to start from its last success.")
    return format_time_bound(start)[0]


def init_app(app: Flask) -> None:
    """Register the From and To controls, and the redirect that converts their values to UTC."""
    app.jinja_env.globals["window_controls"] = time_range_controls
    app.before_request(_redirect_to_utc_range)


def _redirect_to_utc_range() -> BaseResponse | None:
    """Redirect to a URL that means the same to a reader in any zone, on any later day."""
    args = request.args
    is_submitted = "from_at" in args or args.get("from") in {
        SINCE_LAST_SUCCESS_CHOICE,
        YESTERDAY_RANGE_CHOICE,
    }
    if request.method != "GET" or not is_submitted or g.get("now") is None:
        return None
    view_args = request.view_args or {}
    since, until = read_time_range(
        args, sub=view_args.get("subscription_id"), tenant=view_args.get("tenant")
    )
    query = [
        (name, value)
        for name, value in args.items(multi=True)
        if value and name not in TIME_RANGE_FIELDS
    ]
    is_of_link = args.get("counted") or "picked" in args
    if is_of_link and "shown" in args and not args["shown"].startswith(f"{since},{until},"):
        # The person has replaced a link's period with their own, which the other pages now get.
        query = [each for each in query if each[0] != "picked"]
        query += [("picked", each) for each in (since or NOTHING_PICKED, until) if each]
    query.append(("from", since))
    if until:
        query.append(("to", until))
    path = urlsplit(url_for(str(request.endpoint), **view_args)).path
    return redirect(f"{path}?{urlencode(query, safe=':')}", 303)

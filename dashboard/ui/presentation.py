"""Display formats for times and numbers, and the label, colour and icon of each state."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from typing import Final

from fencepost.dashboard.runtime import is_portal
from fencepost.dashboard.ui import zones
from fencepost.deliveries import customer_wording
from fencepost.deliveries.explanation import FENCED_OUT, WAIT_REASONS, format_duration, wait_reason
from fencepost.deliveries.states import HELD, Fact, State
from fencepost.deliveries.timeline import Segment, SegmentKind
from fencepost.events import tested_type
from fencepost.health.incidents import Health
from fencepost.models import (
    CERTIFICATE_WARNING,
    COUNT_CAP,
    Delivery,
    ErrorClass,
    Tenant,
    TrailRow,
)
from fencepost.relay.sources import SourceState

_MINUTE: Final = 60
_HOUR: Final = 3600
_DAY: Final = 86400
_UTC_TIME: Final = re.compile(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.\d{3}Z")
_OUTCOME_ROWS: Final = frozenset({State.DELIVERED, Fact.FAILED, Fact.LEASE_EXPIRED, Fact.RELEASED})

milliseconds: Final = format_duration
zone: Final = zones.zone
outcome: Final = customer_wording.outcome
hint: Final = customer_wording.hint
describe: Final = customer_wording.describe
describe_with_message: Final = customer_wording.describe_with_message
waits: Final = customer_wording.WAITS
expression_errors: Final = customer_wording.EXPRESSION_ERRORS
tested: Final = tested_type


def duration(seconds: float) -> str:
    """Format a duration given in seconds, which may be negative."""
    return ("-" if seconds < 0 else "") + format_duration(abs(seconds) * 1000)


def measured(ms: float) -> str:
    """Format a duration, with a decimal if it is below a millisecond: ``0.4 ms``."""
    return f"{ms:.1f} ms" if 0 < ms < 1 else format_duration(ms)


def rfc3339(moment: datetime) -> str:
    """Format a timestamp as RFC 3339, in UTC with milliseconds."""
    return moment.astimezone(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def minute(moment: datetime) -> str:
    """Format a timestamp to the minute in the reader's zone, which the page names. UTC has a Z."""
    local = _local(moment)
    return f"{local:%Y-%m-%d %H:%M}" + "Z" * (local.tzinfo is UTC)


def second(moment: datetime) -> str:
    """Format a timestamp to the second, with the offset of the reader's zone."""
    return _local(moment).isoformat(" ", "seconds").replace("+00:00", "Z")


def exact(moment: datetime) -> str:
    """Format a timestamp to the millisecond, with the offset of the reader's zone."""
    return _local(moment).isoformat(" ", "milliseconds").replace("+00:00", "Z")


def in_zone(sentence: str) -> str:
    """Move the UTC timestamps in an explanation to the reader's zone."""

    def move(found: re.Match[str]) -> str:
        try:
            return exact(datetime.fromisoformat(found[0]))
        except ValueError:  # not a real date, as in a reason that a user typed
            return found[0]

    return _UTC_TIME.sub(move, sentence)


def _local(moment: datetime) -> datetime:
    try:
        return moment.astimezone(zone())
    except OverflowError:  # the last hours of the year 9999
        return moment.astimezone(UTC)


def step(length: timedelta) -> str:
    """Format a chart's step size: ``minute``, ``30 minutes``, ``2 days``."""
    for name, unit in (("day", timedelta(days=1)), ("hour", timedelta(hours=1))):
        if length >= unit:
            return name if length == unit else f"{length // unit} {name}s"
    minutes = length // timedelta(minutes=1)
    return "minute" if minutes == 1 else f"{minutes} minutes"


def relative(moment: datetime, now: datetime) -> str:
    """Format a time relative to now, or with its date if it is a day or more away."""
    gap = now - moment
    if abs(gap) >= timedelta(days=1):
        return minute(moment)
    seconds = gap.total_seconds()
    if abs(seconds) < 1:
        return "just now" if seconds >= 0 else "now"
    words = _coarse(abs(seconds))
    if abs(seconds) >= _HOUR and (minutes := abs(seconds) % _HOUR // _MINUTE):
        words += f" {minutes:.0f} min"
    return f"{words} ago" if seconds > 0 else f"in {words}"


def when(moment: datetime, now: datetime) -> str:
    """Format a time as the reader prefers: relative, or to the second."""
    return relative(moment, now) if zones.is_relative() else second(moment)


def count(number: int) -> str:
    """Format a number with thousands separators."""
    return f"{number:,}"


def about(seconds: float) -> str:
    """Format an estimated duration: ``about 40 s``."""
    return f"about {_coarse(max(1.0, seconds))}"


def _coarse(seconds: float) -> str:
    if seconds < _MINUTE:
        return f"{seconds // 1:.0f} s"
    if seconds < _HOUR:
        return f"{seconds // _MINUTE:.0f} min"
    return f"{seconds // _HOUR:.0f} h"


def capped(number: int, cap: int = COUNT_CAP) -> str:
    """Format a count that stops at ``cap``: ``10,000+``."""
    return f"{cap:,}+" if number > cap else f"{number:,}"


def offset(ms: int) -> str:
    """Format an axis label: ``0``, ``250 ms``, ``31.4 s``, ``2 min 30 s``."""
    seconds = ms / 1000
    if not ms:
        return "0"
    if seconds < 1:
        return f"{ms} ms"
    if seconds < _MINUTE:
        return f"{seconds:.3g} s"
    for unit, part, name, small in (
        (_DAY, _HOUR, "d", "h"), (_HOUR, _MINUTE, "h", "min"), (_MINUTE, 1, "min", "s")
    ):  # fmt: skip
        if seconds >= unit:
            whole, rest = divmod(int(seconds), unit)
            return f"{whole} {name}" + (f" {rest // part} {small}" if rest // part else "")
    return ""


def coarse(length: timedelta) -> str:
    """Format a configured interval: ``15 s``, ``7 min 30 s``, ``2 h``."""
    return offset(length // timedelta(milliseconds=1))


def percent(share: float) -> str:
    """Format a fraction as ``98.4 %``, never rounding to 0 or 100."""
    shown = round(100 * share, 1)
    if shown == 100 and share < 1:  # noqa: PLR2004
        shown = 99.9
    if not shown and share:
        shown = 0.1
    return f"{shown:.1f} %"


def rate(number: float) -> str:
    """Format a rate, with decimals only below ten."""
    return f"{number:,.0f}" if not number or number >= 10 else f"{number:.2g}"  # noqa: PLR2004


def limits(tenant: Tenant) -> str:
    """Format a tenant's limits: ``5 per second, 20 in flight``."""
    given = {"per second": tenant.rate_limit_per_second, "in flight": tenant.max_in_flight}
    return ", ".join(f"{value:,.9g} {unit}" for unit, value in given.items() if value) or "none"


def change(percentage: float) -> str:
    """Format a relative change, with its sign: ``+12 %``."""
    return f"{percentage:+,.0f} %".replace("-", "\N{MINUS SIGN}")


def points(change: float) -> str:
    """Format a change in percentage points, with its sign: ``+0.3 pp``."""
    shown = round(change, 1)
    sign = "±"
    if shown:
        sign = "+" if shown > 0 else "\N{MINUS SIGN}"
    return f"{sign}{abs(shown):.1f} pp"


# Labels, colours and icons


@dataclass(frozen=True, slots=True)
class Look:
    """How a state is displayed. Colour is never the only cue."""

    label: str
    tone: str  # a tone of app.css
    glyph: str  # an icon in _glyphs.html


STATES: Final[Mapping[str, Look]] = {
    State.RECEIVED: Look("received", "quiet", "inbox"),
    State.ENCRYPTED: Look("encrypted", "quiet", "lock"),
    State.LEASED: Look("leased", "busy", "hand"),
    State.ATTEMPTED: Look("attempted", "busy", "arrow"),
    State.RETRIED: Look("retried", "warn", "loop"),
    State.DELIVERED: Look("delivered", "quiet", "check"),
    State.DLQ: Look("DLQ", "bad", "dead"),
    Fact.FAILED: Look("failed", "warn", "cross"),
    Fact.LEASE_EXPIRED: Look("lease expired", "fenced", "clock"),
    Fact.RELEASED: Look("released", "quiet", "back"),
    Fact.REPLAYED: Look("replayed", "busy", "replay"),
    Fact.DISCARDED: Look("discarded", "quiet", "bin"),
    FENCED_OUT: Look("fenced out", "fenced", "noentry"),
}
"""How each kind of trail row is displayed."""

FILTERED: Final = Look("filtered out", "quiet", "square")
NOT_SENT: Final = Look("Not sent", "quiet", "square")
PENDING: Final = Look("Pending", "quiet", "clock")
_DISCARDED: Final = replace(STATES[Fact.DISCARDED], label="Discarded")

TRIALS: Final[Mapping[str, Look]] = {
    "sent": Look("would be sent", "quiet", "check"),
    "filtered": Look("left out", "quiet", "square"),
    "filter_failed": Look("filter fails", "bad", "cross"),
    "transform_failed": Look("transformation fails", "bad", "cross"),
    "not_tried": Look("not tried", "warn", "clock"),
}
"""How each result of trying a filter or transformation on a past event is displayed."""

TRANSFORMS: Final = {"slack": "Slack", "teams": "Microsoft Teams", "discord": "Discord"}

STATUSES: Final[Mapping[State, Look]] = {
    **dict.fromkeys((State.RECEIVED, State.ENCRYPTED), Look("Queued", "quiet", "clock")),
    **dict.fromkeys((State.LEASED, State.ATTEMPTED), Look("In flight", "busy", "arrow")),
    State.RETRIED: Look("Retrying", "warn", "loop"),
    State.DELIVERED: Look("Delivered", "quiet", "check"),
    State.DLQ: Look("Dead letter", "bad", "dead"),
}
"""How a delivery's current state is displayed."""

CAUSES: Final[Mapping[str, str]] = {
    ErrorClass.HTTP_5XX: "The endpoint answered with an error",
    ErrorClass.HTTP_4XX: "The endpoint rejected the request",
    ErrorClass.REDIRECT: "The endpoint redirects elsewhere",
    ErrorClass.BAD_RESPONSE: "The answer was not acceptable",
    ErrorClass.TIMEOUT: "No answer in time",
    ErrorClass.RESET: "The connection closed early",
    ErrorClass.CONNECT: "Could not connect",
    ErrorClass.DNS: "The host name was not found",
    ErrorClass.TLS: "The secure connection failed",
    ErrorClass.ADDRESS_FORBIDDEN: "The address is blocked",
    ErrorClass.INVALID_URL: "The URL is not allowed",
    ErrorClass.INVALID_HEADER: "A header cannot be sent",
    ErrorClass.TOKEN_UNAVAILABLE: "No OAuth2 token",
    ErrorClass.FILTER_FAILED: "The filter could not be evaluated",
    ErrorClass.TRANSFORM_FAILED: "The transformation failed",
    ErrorClass.PAYLOAD_ERASED: "The payload was erased",
    ErrorClass.PAYLOAD_UNDECRYPTABLE: "The payload cannot be decrypted",
    ErrorClass.KEY_UNAVAILABLE: "A key is missing",
    ErrorClass.SUBSCRIPTION_REMOVED: "The subscription was removed",
    ErrorClass.LEASE_EXPIRED: "Lease lost",
    ErrorClass.CRASH_LOOP: "Its workers kept crashing",
    ErrorClass.LOCAL_ERROR: "An error on our side",
}
"""What each class of failure is called. Its code is in the API, in exports and in tooltips."""

SEGMENTS: Final[Mapping[SegmentKind, Look]] = {
    SegmentKind.INGEST: Look("receiving", "quiet", "inbox"),
    SegmentKind.WAITING: Look("queued", "quiet", "clock"),
    SegmentKind.SLEEPING: Look("waiting to retry", "warn", "loop"),
    SegmentKind.HELD: Look("held, subscription paused", "quiet", "pause"),
    SegmentKind.PREPARING: Look("preparing", "busy", "hand"),
    SegmentKind.IN_FLIGHT: Look("in flight", "busy", "arrow"),
    SegmentKind.FENCED: Look("running without its lease", "fenced", "noentry"),
    SegmentKind.PARKED: Look("parked", "quiet", "square"),
}

FIGURES: Final[Mapping[str, str]] = {
    **{kind: look.label for kind, look in SEGMENTS.items()},
    "total": "end to end",
    "delivered": "delivered",
    "failed": "failed, will retry",
    "dead": "became dead letters",
    "replayed": "replayed",
}
"""What each value of the filter ``counted`` is called, in charts too."""

_PORTAL_STATUSES: Final[Mapping[str, Look]] = {
    **dict.fromkeys(State, Look("Pending", "quiet", "clock")),
    **dict.fromkeys(HELD, Look("Sending", "busy", "arrow")),
    State.DELIVERED: Look("Delivered", "quiet", "check"),
    State.DLQ: Look("Failed", "bad", "cross"),
    Fact.FAILED: Look("Retrying", "warn", "loop"),
    Fact.DISCARDED: Look("Cancelled", "quiet", "square"),
}
_PORTAL_SEGMENTS: Final = {
    SegmentKind.INGEST: "event created",
    SegmentKind.WAITING: "in our queue",
    SegmentKind.SLEEPING: "retry scheduled",
    SegmentKind.HELD: "paused",
    SegmentKind.PREPARING: "preparing the request",
    SegmentKind.IN_FLIGHT: "waiting for your server",
    SegmentKind.PARKED: "no further attempts",
}
_PORTAL_WAITS: Final[Mapping[str | None, str]] = {
    "slot": "waiting for other requests to finish",
    "rate": "waiting for the rate limit",
    "order": "waiting for an earlier delivery",
}

REPLAYS: Final[Mapping[str, Look]] = {
    "DRAFT": Look("Draft", "quiet", "pen"),
    "RUNNING": Look("Running", "busy", "arrow"),
    "PAUSED": Look("Paused", "warn", "pause"),
    "CANCELLED": Look("Cancelled", "quiet", "square"),
    "UNKNOWN": Look("Unknown", "warn", "clock"),
    "DONE": Look("Done", "quiet", "check"),
    "FAILED": Look("Failed", "bad", "cross"),
}

SUBSCRIPTIONS: Final[Mapping[str, Look]] = {
    "active": Look("Active", "quiet", "check"),
    "paused": Look("Paused", "quiet", "paused"),
    "off": Look("Off", "quiet", "square"),
    "removed": Look("Removed", "quiet", "square"),
}

TENANTS: Final[Mapping[str, Look]] = {**SUBSCRIPTIONS, "removing": Look("Removing", "warn", "bin")}

HEALTHS: Final[Mapping[str, Look]] = {
    Health.HEALTHY: Look("Healthy", "ok", "healthy"),
    Health.DEGRADED: Look("Degraded", "warn", "degraded"),
    Health.RECOVERING: Look("Recovering", "busy", "recovering"),
    Health.FAILING: Look("Failing", "bad", "failing"),
    Health.PAUSED: SUBSCRIPTIONS["paused"],
    "unknown": Look("Unknown", "quiet", "square"),
}

SOURCES: Final[Mapping[str, Look]] = {
    SourceState.RELAYING: Look("Relaying", "ok", "healthy"),
    SourceState.BEHIND: Look("Behind", "warn", "clock"),
    SourceState.FAILING: Look("Failing", "bad", "failing"),
    SourceState.UNREAD: Look("Not read", "warn", "degraded"),
    SourceState.PAUSED: SUBSCRIPTIONS["paused"],
}

WORKERS: Final[Mapping[str, Look]] = {
    "alive": Look("Alive", "ok", "healthy"),
    "late": Look("Late", "warn", "clock"),
    "silent": Look("Silent", "bad", "cross"),
    "stopped": Look("Stopped", "quiet", "square"),
}

OUTCOMES: Final[Mapping[str, Look]] = {
    "done": Look("Done", "quiet", "check"),
    "denied": Look("Denied", "bad", "noentry"),
    "refused": Look("Refused", "warn", "cross"),
}
"""How the outcome of an audit log entry is displayed."""


def status(delivery: Delivery) -> Look:
    """Return the badge for a delivery's current state."""
    state = delivery.current_state
    if delivery.dead_reason == "filtered":
        return replace(FILTERED, label="Filtered out")
    if not is_portal():
        return _DISCARDED if delivery.discarded_at else STATUSES[state]
    if state is State.RETRIED and delivery.last_error:
        return _PORTAL_STATUSES[Fact.FAILED]
    return _PORTAL_STATUSES[Fact.DISCARDED if delivery.discarded_at else state]


def result(delivery: Delivery) -> str:
    """Describe a delivery's last outcome to a customer, or return "" if it has none."""
    if delivery.dead_reason == "filtered":
        return customer_wording.FILTERED
    return outcome(delivery.last_status, delivery.last_error)


def certificate(expires_at: datetime | None, now: datetime) -> Look | None:
    """Return a warning if a client certificate has expired or soon will."""
    if expires_at is None or expires_at - now > CERTIFICATE_WARNING:
        return None
    if expires_at <= now:
        return Look("certificate expired", "bad", "cross")
    return Look("certificate expires soon", "warn", "clock")


def cause(error: str | None) -> str:
    """Return an error class's label, deriving one for a class that this version does not know."""
    return CAUSES.get(error or "", (error or "unknown").replace("_", " ").capitalize())


def answer(status: int | None, error: str | None) -> str:
    """Return an attempt's status, or else its cause. Empty if there was no attempt."""
    if status:
        return f"{status}{' (not a success)' * (error == ErrorClass.BAD_RESPONSE)}"
    return cause(error) if error else ""


def plural(number: int, one: str, many: str | None = None) -> str:
    """Format a count with its noun: ``1 dead letter``, ``2 dead letters``."""
    return f"{number:,} {one if number == 1 else many or one + 's'}"


def segment_look(kind: SegmentKind) -> Look:
    """Return how a kind of segment is displayed, with simpler labels in the portal."""
    return replace(SEGMENTS[kind], label=_PORTAL_SEGMENTS[kind]) if is_portal() else SEGMENTS[kind]


def row_look(row: TrailRow) -> Look:
    """Return how a trail row is shown. To a customer, an expired lease is one more failure."""
    is_end = row.state == State.DLQ and (row.detail or {}).get("reason") == "filtered"
    if is_end or customer_wording.condition_of(row):
        return FILTERED
    return STATES[Fact.FAILED if is_portal() and row.state == Fact.LEASE_EXPIRED else row.state]


def segment_label(segment: Segment) -> str:
    """Return a segment's label, including the reason for a wait."""
    if is_portal():
        return _PORTAL_WAITS.get(segment.waited_for, _PORTAL_SEGMENTS[segment.kind])
    if segment.is_tenant_wait:
        return f"waiting for {wait_reason(segment.waited_for or 'paused', of_tenant=True)}"
    if segment.kind is SegmentKind.WAITING and (
        reason := WAIT_REASONS.get(segment.waited_for or "")
    ):
        return f"waiting for {reason}"
    return SEGMENTS[segment.kind].label


def outcome_icon(ending: TrailRow | None) -> Look | None:
    """Return the icon for the end of a bar, if the row that ended it is an outcome."""
    return row_look(ending) if ending and ending.state in _OUTCOME_ROWS else None

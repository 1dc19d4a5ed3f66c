"""Display formats for times and numbers, and the label, colour and icon of each state."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from typing import Final

from flask import g

from fencepost.dashboard.runtime import is_portal_request
from fencepost.dashboard.ui import zones
from fencepost.deliveries import customer_wording, reasons
from fencepost.deliveries.explanation import (
    DEFERRAL_LABELS,
    FENCED_OUT_LABEL,
    describe_wait_reason,
    format_sending_limits,
)
from fencepost.deliveries.filters import StatusCodeRange
from fencepost.deliveries.limits import SendingLimit
from fencepost.deliveries.reasons import REASON_BY_CODE, WORDING_BY_WAIT
from fencepost.deliveries.states import UNDER_LEASE, Fact, Phase, State
from fencepost.deliveries.timeline import Segment, SegmentKind
from fencepost.events import type_test_event_is_sent_as
from fencepost.health import diagnosis
from fencepost.health.incidents import HealthStatus
from fencepost.models import (
    CERTIFICATE_WARNING_PERIOD,
    MAX_ROWS_COUNTED,
    Delivery,
    ErrorClass,
    Tenant,
    TrailRow,
    delivery_phase,
)
from fencepost.relay.sources import SourceState
from fencepost.store.lists import MAX_SUCCESS_STATUS
from fencepost.text import format_count_with_noun, format_duration

_MINUTE_SECONDS: Final = 60
_HOUR_SECONDS: Final = 3600
_DAY_SECONDS: Final = 86400
_MINUTES_BY_RATE_UNIT: Final = {
    "a minute": 1, "an hour": 60, "a day": 1440, "a week": 7 * 1440, "a month": 30 * 1440,
}  # fmt: skip
_UTC_TIME_PATTERN: Final = re.compile(r"\d{4}-\d\d-\d\d \d\d:\d\d(:\d\d\.\d{3}Z| UTC)")
_ATTEMPT_OUTCOME_STATES: Final = frozenset(
    {State.DELIVERED, Fact.FAILED, Fact.LEASE_EXPIRED, Fact.RELEASED}
)

format_duration_ms: Final = format_duration
viewer_time_zone: Final = zones.request_time_zone
describe_attempt_outcome: Final = customer_wording.describe_attempt_outcome
DOWN_OR_RESTING_NOTE: Final = diagnosis.DOWN_OR_RESTING_NOTE
DOUBT_BY_WHOSE: Final = reasons.DOUBT_BY_WHOSE
describe_trail_row_with_error: Final = customer_wording.describe_trail_row_with_error
fixable_wait_reason_texts: Final = customer_wording.TEXT_AND_FIX_BY_RELEASE_REASON
filter_or_transform_errors: Final = customer_wording.FILTER_OR_TRANSFORM_ERRORS
type_simulated_by_test_event: Final = type_test_event_is_sent_as


def format_duration_seconds(seconds: float) -> str:
    """Format a duration given in seconds, which may be negative."""
    sign = "-" if seconds < 0 else ""
    return sign + format_duration(abs(seconds) * 1000)


def format_precise_duration_ms(ms: float) -> str:
    """Format a duration, with a decimal if it is below a millisecond: ``0.4 ms``."""
    return f"{ms:.1f} ms" if 0 < ms < 1 else format_duration(ms)


def format_rfc3339(moment: datetime) -> str:
    """Format a timestamp as RFC 3339, in UTC with milliseconds."""
    return moment.astimezone(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def format_time_to_minute(moment: datetime) -> str:
    """Format a timestamp to the minute in the reader's zone, with a Z if that zone is UTC."""
    local = _to_viewer_time_zone(moment)
    suffix = "Z" if local.tzinfo is UTC else ""
    return f"{local:%Y-%m-%d %H:%M}{suffix}"


def format_date(moment: datetime) -> str:
    """Format a timestamp's day in the reader's zone."""
    return f"{_to_viewer_time_zone(moment):%Y-%m-%d}"


def format_time_to_second(moment: datetime) -> str:
    """Format a timestamp to the second, with the offset of the reader's zone."""
    return _to_viewer_time_zone(moment).isoformat(" ", "seconds").replace("+00:00", "Z")


def format_time_to_millisecond(moment: datetime) -> str:
    """Format a timestamp to the millisecond, with the offset of the reader's zone."""
    return _to_viewer_time_zone(moment).isoformat(" ", "milliseconds").replace("+00:00", "Z")


def localize_timestamps(sentence: str) -> str:
    """Convert the UTC timestamps in a sentence to the reader's time zone."""

    def localize_match(match: re.Match[str]) -> str:
        try:
            moment = datetime.fromisoformat(match[0].replace(" UTC", "Z"))
        except ValueError:  # the text only looks like a date; a user may have typed it
            return match[0]
        is_minute = match[1] == " UTC"
        return format_time_to_minute(moment) if is_minute else format_time_to_millisecond(moment)

    return _UTC_TIME_PATTERN.sub(localize_match, sentence)


def _to_viewer_time_zone(moment: datetime) -> datetime:
    try:
        return moment.astimezone(viewer_time_zone())
    except OverflowError:  # converting the last hours of the year 9999 can overflow
        return moment.astimezone(UTC)


def format_chart_step_length(length: timedelta) -> str:
    """Format a chart's step size: ``minute``, ``30 minutes``, ``2 days``."""
    for name, unit in (("day", timedelta(days=1)), ("hour", timedelta(hours=1))):
        if length >= unit:
            return name if length == unit else f"{length // unit} {name}s"
    minutes = length // timedelta(minutes=1)
    return "minute" if minutes == 1 else f"{minutes} minutes"


def format_relative_time(moment: datetime, now: datetime) -> str:
    """Format a time relative to now, or with its date if it is a day or more away."""
    gap = now - moment
    if abs(gap) >= timedelta(days=1):
        return format_time_to_minute(moment)
    seconds = gap.total_seconds()
    if abs(seconds) < 1:
        return "just now" if seconds >= 0 else "now"
    text = _format_in_largest_unit(abs(seconds))
    minutes = abs(seconds) % _HOUR_SECONDS // _MINUTE_SECONDS
    if abs(seconds) >= _HOUR_SECONDS and minutes:
        text += f" {minutes:.0f} min"
    return f"{text} ago" if seconds > 0 else f"in {text}"


def format_time_as_user_prefers(moment: datetime, now: datetime) -> str:
    """Format a time as the reader prefers: relative, or to the second."""
    return (
        format_relative_time(moment, now)
        if zones.wants_relative_times()
        else format_time_to_second(moment)
    )


def format_count(number: int) -> str:
    """Format a number with thousands separators."""
    return f"{number:,}"


def _format_in_largest_unit(seconds: float) -> str:
    if seconds < _MINUTE_SECONDS:
        return f"{seconds // 1:.0f} s"
    if seconds < _HOUR_SECONDS:
        return f"{seconds // _MINUTE_SECONDS:.0f} min"
    return f"{seconds // _HOUR_SECONDS:.0f} h"


def format_capped_count(number: int, cap: int = MAX_ROWS_COUNTED) -> str:
    """Format a count that stops at ``cap``: ``100,000+``."""
    return f"{cap:,}+" if number > cap else f"{number:,}"


def format_time_axis_label(ms: int) -> str:
    """Format an axis label: ``0``, ``250 ms``, ``31.4 s``, ``2 min 30 s``."""
    seconds = ms / 1000
    if not ms:
        return "0"
    if seconds < 1:
        return f"{ms} ms"
    if seconds < _MINUTE_SECONDS:
        return f"{seconds:.3g} s"
    for unit, subunit, name, subunit_name in (
        (_DAY_SECONDS, _HOUR_SECONDS, "d", "h"),
        (_HOUR_SECONDS, _MINUTE_SECONDS, "h", "min"),
        (_MINUTE_SECONDS, 1, "min", "s"),
    ):  # fmt: skip
        if seconds >= unit:
            whole, rest = divmod(int(seconds), unit)
            if rest // subunit:
                return f"{whole} {name} {rest // subunit} {subunit_name}"
            return f"{whole} {name}"
    return ""


def format_timedelta(length: timedelta) -> str:
    """Format a configured interval: ``15 s``, ``7 min 30 s``, ``2 h``."""
    return format_time_axis_label(length // timedelta(milliseconds=1))


def format_percent(share: float) -> str:
    """Format a fraction as ``98.4 %``, never rounding to 0 or 100."""
    percentage = round(100 * share, 1)
    if percentage == 100 and share < 1:  # noqa: PLR2004
        percentage = 99.9
    if not percentage and share:
        percentage = 0.1
    return f"{percentage:.1f} %"


def format_throughput(number: float) -> str:
    """Format a rate, with decimals only below ten."""
    return f"{number:,.0f}" if not number or number >= 10 else f"{number:.2g}"  # noqa: PLR2004


def format_rate(per_minute: float) -> str:
    """Format a rate in the shortest unit in which it reaches one: ``12 a minute``, ``3 a day``."""
    rates = [(per_minute * minutes, unit) for unit, minutes in _MINUTES_BY_RATE_UNIT.items()]
    rate, unit = next((each for each in rates if round(each[0], 1) >= 1), rates[-1])
    return f"{format_throughput(rate)} {unit}"


def describe_whose_limit(limit: SendingLimit, *, for_customer: bool) -> str:
    """Say whose limit is in force, and what the other is: ``set by the customer; yours is 20``."""
    customer, customers, operator, operators = "the customer", "the customer's", "you", "yours"
    if for_customer:
        customer, customers, operator, operators = "you", "yours", "us", "ours"
    if limit.is_customers:
        other = f"; {operators} is {limit.operators:,.9g}" if limit.operators else ""
        return f"set by {customer}{other}"
    if limit.customers:
        return f"set by {operator}; {customers} is {limit.customers:,.9g}"
    return f"set by {operator}" if for_customer else ""


def format_tenant_limits(tenant: Tenant) -> str:
    """Format a tenant's limits: ``5 per second, 20 in flight, 3 endpoints``."""
    limits = [format_sending_limits(tenant.rate_limit_per_second, tenant.max_in_flight)]
    if tenant.max_endpoints is not None:
        limits.append(format_count_with_noun(tenant.max_endpoints, "endpoint"))
    return ", ".join(filter(None, limits)) or "none"


def format_percent_change(percentage: float) -> str:
    """Format a relative change, with its sign: ``+12 %``."""
    return f"{percentage:+,.0f} %".replace("-", "\N{MINUS SIGN}")


def format_count_change(change: int) -> str:
    """Format a change in a count, with its sign: ``+12``."""
    return f"{change:+,}".replace("-", "\N{MINUS SIGN}") if change else "±0"


def format_percentage_points(change: float) -> str:
    """Format a change in percentage points, with its sign: ``+0.3 pp``."""
    rounded = round(change, 1)
    sign = "±"
    if rounded:
        sign = "+" if rounded > 0 else "\N{MINUS SIGN}"
    return f"{sign}{abs(rounded):.1f} pp"


# Labels, colours and icons


@dataclass(frozen=True, slots=True)
class StateStyle:
    """How a state is displayed. Colour is never the only cue."""

    label: str
    tone: str  # the colour: selects the class ``tone-<tone>`` in app.css
    glyph: str  # an icon in _glyphs.html


TRAIL_ROW_STYLES: Final[Mapping[str, StateStyle]] = {
    State.RECEIVED: StateStyle("received", "quiet", "inbox"),
    State.ENCRYPTED: StateStyle("encrypted", "quiet", "lock"),
    State.LEASED: StateStyle("leased", "busy", "hand"),
    State.ATTEMPTED: StateStyle("attempted", "busy", "arrow"),
    State.RETRIED: StateStyle("retried", "warn", "loop"),
    State.DELIVERED: StateStyle("delivered", "quiet", "check"),
    State.DLQ: StateStyle("DLQ", "bad", "dead"),
    Fact.FAILED: StateStyle("failed", "warn", "cross"),
    Fact.LEASE_EXPIRED: StateStyle("lease expired", "fenced", "clock"),
    Fact.RELEASED: StateStyle("released", "quiet", "back"),
    Fact.WITHDRAWN: StateStyle("withdrawn", "quiet", "back"),
    Fact.REPLAYED: StateStyle("replayed", "busy", "replay"),
    Fact.DISCARDED: StateStyle("discarded", "quiet", "bin"),
    FENCED_OUT_LABEL: StateStyle("fenced out", "fenced", "noentry"),
}
"""How each kind of trail row is displayed."""

FILTERED_OUT_STYLE: Final = StateStyle("filtered out", "quiet", "square")
_BROUGHT_FORWARD_STYLE: Final = StateStyle("brought forward", "quiet", "loop")
NOT_SENT_STYLE: Final = StateStyle("Not sent", "quiet", "square")
PENDING_EVENT_STYLE: Final = StateStyle("Pending", "quiet", "clock")
_DISCARDED_STYLE: Final = replace(TRAIL_ROW_STYLES[Fact.DISCARDED], label="Discarded")

FILTER_PREVIEW_STYLES: Final[Mapping[str, StateStyle]] = {
    "sent": StateStyle("would be sent", "quiet", "check"),
    "filtered": StateStyle("left out", "quiet", "square"),
    "filter_failed": StateStyle("filter fails", "bad", "cross"),
    "transform_failed": StateStyle("transformation fails", "bad", "cross"),
    "not_tried": StateStyle("not tried", "warn", "clock"),
}
"""How each result of trying a filter or transformation on a past event is displayed."""

CHAT_TRANSFORM_LABELS: Final = {"slack": "Slack", "teams": "Microsoft Teams", "discord": "Discord"}

PHASE_STYLES: Final[Mapping[Phase | None, StateStyle]] = {
    Phase.WAITING: StateStyle("Queued", "quiet", "clock"),
    Phase.INFLIGHT: StateStyle("In flight", "busy", "arrow"),
    Phase.SLEEPING: StateStyle("Waiting to retry", "warn", "loop"),
    Phase.DOWN: StateStyle("Waiting for the endpoint", "warn", "clock"),
    Phase.ON_HOLD: StateStyle("On hold", "quiet", "pause"),
    Phase.PARKED: StateStyle("Dead letter", "bad", "dead"),
    None: StateStyle("Delivered", "quiet", "check"),
}
"""How a delivery's current phase is displayed."""
PAUSED_STYLE: Final = StateStyle("Paused", "quiet", "paused")

ERROR_CLASS_LABELS: Final[Mapping[str, str]] = {
    code: each.label for code, each in REASON_BY_CODE.items() if each.label
}

TIMELINE_SEGMENT_STYLES: Final[Mapping[SegmentKind, StateStyle]] = {
    SegmentKind.INGEST: StateStyle("receiving", "quiet", "inbox"),
    SegmentKind.WAITING: StateStyle("queued", "quiet", "clock"),
    SegmentKind.SLEEPING: StateStyle("waiting to retry", "warn", "loop"),
    SegmentKind.KEPT_BACK: StateStyle("waiting for the endpoint or paused", "quiet", "pause"),
    SegmentKind.PREPARING: StateStyle("preparing", "busy", "hand"),
    SegmentKind.IN_FLIGHT: StateStyle("in flight", "busy", "arrow"),
    SegmentKind.FENCED: StateStyle("running without its lease", "fenced", "noentry"),
    SegmentKind.PARKED: StateStyle("dead letter", "quiet", "square"),
}

METRIC_LABELS: Final[Mapping[str, str]] = {
    **{kind: look.label for kind, look in TIMELINE_SEGMENT_STYLES.items()},
    "total": "end to end",
    "delivered": "delivered",
    "failed": "failed, will retry",
    "dead": "became dead letters",
    "replayed": "replayed",
    "retried": "retried",
    "expired": "expired leases",
    "backlog": "backlog",
}
"""The label of each metric, in charts and as a value of the list filter ``counted``."""

_PORTAL_STATUS_STYLES: Final[Mapping[str, StateStyle]] = {
    **dict.fromkeys(State, StateStyle("Pending", "quiet", "clock")),
    **dict.fromkeys(UNDER_LEASE, StateStyle("Sending", "busy", "arrow")),
    State.DELIVERED: StateStyle("Delivered", "quiet", "check"),
    State.DLQ: StateStyle("Failed", "bad", "cross"),
    Fact.FAILED: StateStyle("Retrying", "warn", "loop"),
    Fact.DISCARDED: StateStyle("Cancelled", "quiet", "square"),
}
_PORTAL_TIMELINE_LABELS: Final = {
    SegmentKind.INGEST: "event created",
    SegmentKind.WAITING: "in our queue",
    SegmentKind.SLEEPING: "retry scheduled",
    SegmentKind.KEPT_BACK: "paused",
    SegmentKind.PREPARING: "preparing the request",
    SegmentKind.IN_FLIGHT: "waiting for your server",
    SegmentKind.PARKED: "no further attempts",
}

REPLAY_STATE_STYLES: Final[Mapping[str, StateStyle]] = {
    "DRAFT": StateStyle("Draft", "quiet", "pen"),
    "RUNNING": StateStyle("Running", "busy", "arrow"),
    "PAUSED": StateStyle("Paused", "warn", "pause"),
    "CANCELLED": StateStyle("Cancelled", "quiet", "square"),
    "DONE": StateStyle("Done", "quiet", "check"),
    "FAILED": StateStyle("Failed", "bad", "cross"),
}

SUBSCRIPTION_STATE_STYLES: Final[Mapping[str, StateStyle]] = {
    "active": StateStyle("Active", "quiet", "check"),
    "paused": PAUSED_STYLE,
    "off": StateStyle("Off", "quiet", "square"),
    "removed": StateStyle("Removed", "quiet", "square"),
}

TENANT_STATE_STYLES: Final[Mapping[str, StateStyle]] = {
    **SUBSCRIPTION_STATE_STYLES,
    "removing": StateStyle("Removing", "warn", "bin"),
}

SUBSCRIPTION_HEALTH_STYLES: Final[Mapping[str, StateStyle]] = {
    HealthStatus.HEALTHY: StateStyle("Healthy", "ok", "healthy"),
    HealthStatus.DEGRADED: StateStyle("Degraded", "warn", "degraded"),
    HealthStatus.RECOVERING: StateStyle("Recovering", "busy", "recovering"),
    HealthStatus.FAILING: StateStyle("Failing", "bad", "failing"),
    HealthStatus.PAUSED: SUBSCRIPTION_STATE_STYLES["paused"],
    "unknown": StateStyle("Unknown", "quiet", "square"),
}

MAIL_STATE_STYLES: Final = {
    "waiting": StateStyle("waiting", "quiet", "clock"),
    "retrying": StateStyle("retrying", "warn", "loop"),
    "failed": StateStyle("failed", "bad", "cross"),
}

SOURCE_STATE_STYLES: Final[Mapping[str, StateStyle]] = {
    SourceState.RELAYING: StateStyle("Relaying", "ok", "healthy"),
    SourceState.BEHIND: StateStyle("Behind", "warn", "clock"),
    SourceState.FAILING: StateStyle("Failing", "bad", "failing"),
    SourceState.UNREAD: StateStyle("Not read", "warn", "degraded"),
    SourceState.PAUSED: SUBSCRIPTION_STATE_STYLES["paused"],
}

WORKER_STATE_STYLES: Final[Mapping[str, StateStyle]] = {
    "alive": StateStyle("Alive", "ok", "healthy"),
    "late": StateStyle("Late", "warn", "clock"),
    "silent": StateStyle("Silent", "bad", "cross"),
    "stopped": StateStyle("Stopped", "quiet", "square"),
}

AUDIT_OUTCOME_STYLES: Final[Mapping[str, StateStyle]] = {
    "done": StateStyle("Done", "quiet", "check"),
    "denied": StateStyle("Denied", "bad", "noentry"),
    "refused": StateStyle("Refused", "warn", "cross"),
}
"""How the outcome of an audit log entry is displayed."""


def delivery_status_style(delivery: Delivery) -> StateStyle:
    """Return the badge for a delivery by itself. ``statuses`` also knows whether it is paused."""
    state = delivery.current_state
    if delivery.dead_reason == "filtered":
        return replace(FILTERED_OUT_STYLE, label="Filtered out")
    if delivery.is_failed_test:
        return _PORTAL_STATUS_STYLES[State.DLQ]
    if not is_portal_request():
        look = PHASE_STYLES[delivery_phase(delivery, g.now)]
        return _DISCARDED_STYLE if delivery.discarded_at else look
    if state is State.RETRIED and delivery.last_error and not awaits_replayed_attempt(delivery):
        return _PORTAL_STATUS_STYLES[Fact.FAILED]
    if delivery.discarded_at:
        return _PORTAL_STATUS_STYLES[Fact.DISCARDED]
    return _PORTAL_STATUS_STYLES[state]


def awaits_replayed_attempt(delivery: Delivery) -> bool:
    """Return whether a replay's attempt is due or open, so that the last answer is an old one."""
    ended = delivery.attempt_count - (delivery.current_state is State.ATTEMPTED)
    due_at = delivery.next_attempt_at
    is_now = delivery.current_state in UNDER_LEASE or (due_at is not None and due_at <= g.now)
    return is_now and 0 < ended == delivery.budget_start


def describe_last_attempt_outcome(delivery: Delivery) -> str:
    """Describe a delivery's last outcome to a customer, or return "" if it has none."""
    if delivery.dead_reason == "filtered":
        return customer_wording.FILTERED_OUT_TEXT
    return describe_attempt_outcome(delivery.last_status, delivery.last_error)


def certificate_expiry_warning(expires_at: datetime | None, now: datetime) -> StateStyle | None:
    """Return a warning if a client certificate has expired or soon will."""
    if expires_at is None or expires_at - now > CERTIFICATE_WARNING_PERIOD:
        return None
    if expires_at <= now:
        return StateStyle("certificate expired", "bad", "cross")
    return StateStyle("certificate expires soon", "warn", "clock")


def error_class_label(error: str | None) -> str:
    """Return an error class's label, deriving one for a class that this version does not know."""
    return ERROR_CLASS_LABELS.get(error or "", (error or "unknown").replace("_", " ").capitalize())


def status_or_error_label(status: int | None, error: str | None) -> str:
    """Return an attempt's HTTP status, or else its error's label, or "" if it has neither."""
    if status:
        suffix = " (not a success)" if error == ErrorClass.BAD_RESPONSE else ""
        return f"{status}{suffix}"
    return error_class_label(error) if error else ""


def failure_label(failure: StatusCodeRange | ErrorClass) -> str:
    """Name a status or an error class in the reader's words."""
    if isinstance(failure, ErrorClass):
        is_portal = is_portal_request()
        return describe_attempt_outcome(None, failure) if is_portal else error_class_label(failure)
    status = f"{failure} (not a success)" if failure.high <= MAX_SUCCESS_STATUS else str(failure)
    return f"Your server answered {status}" if is_portal_request() else status


def timeline_segment_style(kind: SegmentKind) -> StateStyle:
    """Return how a kind of segment is displayed, with simpler labels in the portal."""
    if is_portal_request():
        return replace(TIMELINE_SEGMENT_STYLES[kind], label=_PORTAL_TIMELINE_LABELS[kind])
    return TIMELINE_SEGMENT_STYLES[kind]


def trail_row_style(row: TrailRow) -> StateStyle:
    """Return how a trail row is shown. To a customer, an expired lease is one more failure."""
    is_filtered_out = row.state == State.DLQ and (row.detail or {}).get("reason") == "filtered"
    if is_filtered_out or customer_wording.unmet_filter_condition(row):
        return FILTERED_OUT_STYLE
    if row.is_brought_forward:
        return _BROUGHT_FORWARD_STYLE
    if is_portal_request() and row.state == Fact.LEASE_EXPIRED:
        return TRAIL_ROW_STYLES[Fact.FAILED]
    return TRAIL_ROW_STYLES[row.state]


def timeline_segment_label(segment: Segment) -> str:
    """Return a segment's label, including the reason for a wait."""
    if label := DEFERRAL_LABELS.get(segment.waited_for or ""):
        return label
    wait = WORDING_BY_WAIT.get(segment.waited_for or "")
    is_paused = segment.kind is SegmentKind.KEPT_BACK
    if is_portal_request():
        return wait.customer_label if wait else _PORTAL_TIMELINE_LABELS[segment.kind]
    if segment.is_tenant_wait:
        return f"waiting for {describe_wait_reason(segment.waited_for or 'paused', of_tenant=True)}"
    if wait and segment.kind is SegmentKind.WAITING:
        return f"waiting for {wait.waiting_for}"
    return "paused" if is_paused else TIMELINE_SEGMENT_STYLES[segment.kind].label


def attempt_outcome_style(last_row: TrailRow | None) -> StateStyle | None:
    """Return the icon at the end of a timeline bar, if an attempt's outcome ended the bar."""
    return (
        trail_row_style(last_row)
        if last_row and last_row.state in _ATTEMPT_OUTCOME_STATES
        else None
    )

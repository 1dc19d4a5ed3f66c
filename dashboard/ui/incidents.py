"""View logic for incident pages: the list filter, the suggested next step and the timeline."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final, NamedTuple, cast

from flask import g, url_for
from werkzeug.datastructures import MultiDict

from fencepost.dashboard.db.database import current_request_connection
from fencepost.dashboard.runtime import is_portal_request, portal_or_dashboard_noun
from fencepost.dashboard.ui import presentation
from fencepost.dashboard.ui.filters import filter_to_query_params
from fencepost.dashboard.ui.presentation import StateStyle
from fencepost.dashboard.ui.revealing import read_response_excerpt
from fencepost.deliveries import customer_wording, filters
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.reasons import reason_for_code
from fencepost.errors import InvalidInputError
from fencepost.health.incidents import (
    RECOVERED_AFTER_NO_FAILURE_FOR,
    HealthStatus,
    HistoryStepKind,
    Incident,
    IncidentStage,
)
from fencepost.health.story import (
    MAX_DELIVERIES_COUNTED,
    IncidentReport,
    IncidentTimelineEntry,
    IncidentTimelineEntryKind,
    affected_delivery_filters,
    build_incident_timeline,
    format_missing_event_count,
)
from fencepost.store.health.incidents import IncidentFilter
from fencepost.store.lists import resolve_relative_times

_BADGES_BY_STAGE: Final[Mapping[IncidentStage, StateStyle]] = {
    IncidentStage.FAILING: StateStyle("Open", "bad", "failing"),
    IncidentStage.TOLD: StateStyle("Open, reported", "bad", "failing"),
    IncidentStage.PAUSED: StateStyle("Paused", "warn", "paused"),
    IncidentStage.RECOVERED: StateStyle("Recovered", "warn", "recovering"),
    IncidentStage.SETTLED: StateStyle("Settled", "ok", "healthy"),
}
_TIMELINE_COLOURS_AND_ICONS: Final[Mapping[str, tuple[str, str]]] = {
    IncidentTimelineEntryKind.EDITED: ("quiet", "pen"),
    IncidentTimelineEntryKind.FIRST_FAILURE: ("bad", "cross"),
    IncidentTimelineEntryKind.LAST_FAILURE: ("bad", "cross"),
    IncidentTimelineEntryKind.MAIL: ("quiet", "inbox"),
    IncidentTimelineEntryKind.REPLAY: ("busy", "replay"),
    IncidentTimelineEntryKind.SETTLED: ("ok", "healthy"),
    HistoryStepKind.OPENED: ("bad", "failing"),
    HistoryStepKind.TOLD: ("quiet", "arrow"),
    HistoryStepKind.REMINDED: ("warn", "clock"),
    HistoryStepKind.PAUSED: ("warn", "pause"),
    HistoryStepKind.RESUMED: ("quiet", "play"),
    HistoryStepKind.RECOVERED: ("ok", "check"),
    HistoryStepKind.RELAPSED: ("bad", "loop"),
    HistoryStepKind.REMOVED: ("quiet", "square"),
}
"""The colour tone and icon of each kind of timeline entry."""


def read_incident_filter(args: MultiDict[str, str]) -> tuple[IncidentFilter, str]:
    """Parse the incident list's filter, and return it with its cursor scope.

    Raises InvalidInputError.
    """
    params = {name: args.getlist(name) for name in ("tenant", "sub", "from", "to", "unsettled")}
    for name, values in params.items():
        if len(values) > 1:
            raise InvalidInputError(name, f"{name} is given more than once")
    is_unsettled = filters.parse_0_or_1_as_bool(
        "unsettled", next(iter(params.pop("unsettled")), None)
    )
    parsed = DeliveryFilter.from_params(params)
    times = resolve_relative_times(current_request_connection(), parsed)
    scope = IncidentFilter(
        sub=next(iter(parsed.sub), None),
        tenant=next(iter(parsed.tenant), None),
        since=cast("datetime | None", times.since),
        until=cast("datetime | None", times.until),
        only="unsettled" if is_unsettled else None,
    )
    return scope, f"incidents {parsed.fingerprint()} {scope.only}"


def incident_status_badge(incident: Incident) -> StateStyle:
    """Return the badge of an incident."""
    if incident.is_open and incident.health is HealthStatus.RECOVERING:
        return presentation.SUBSCRIPTION_HEALTH_STYLES[HealthStatus.RECOVERING]
    if is_portal_request() and incident.stage is IncidentStage.TOLD:
        return _BADGES_BY_STAGE[IncidentStage.FAILING]
    return _BADGES_BY_STAGE[incident.stage]


def describe_last_failure(incident: Incident) -> str:
    """Describe an incident's last failure, without a full stop."""
    if is_portal_request():
        return customer_wording.describe_attempt_outcome(incident.status, incident.cause)
    cause = presentation.error_class_label(incident.cause)
    return f"{cause} ({incident.status})" if incident.status else cause


def format_failure_duration(incident: Incident) -> str:
    """Return how long an incident's endpoint failed, or has been failing so far."""
    end = incident.recovered_at or incident.closed_at or g.now
    return presentation.format_duration_seconds(max(0, (end - incident.began_at).total_seconds()))


class DeliveryOutcomeCount(NamedTuple):
    """A count of an incident's deliveries with one outcome, and the URL that lists them."""

    name: str
    label: str
    text: str
    url: str | None


def delivery_counts_by_outcome(report: IncidentReport) -> list[DeliveryOutcomeCount]:
    """Return the counts of the deliveries that an incident affected, in total and by outcome."""
    account = report.account
    id_ = report.incident.id
    labels = {
        "arrived": "Arrived since",
        "waiting": "Waiting",
        "dead": portal_or_dashboard_noun("Dead letters"),
    }
    if account.discarded:
        labels["discarded"] = "Cancelled" if is_portal_request() else "Discarded"
    touched = f"{account.touched:,}"
    if account.is_capped:
        touched += "+"
    counts = [
        DeliveryOutcomeCount(
            "touched", "Events affected", touched, _delivery_list_url(DeliveryFilter(incident=id_))
        )
    ]
    for name, label in labels.items():
        has_list = not (is_portal_request() and name == "discarded")
        url = _delivery_list_url(affected_delivery_filters(id_)[name]) if has_list else None
        text = presentation.format_capped_count(getattr(account, name), MAX_DELIVERIES_COUNTED)
        counts.append(DeliveryOutcomeCount(name, label, text, url))
    return counts


def _delivery_list_url(scope: DeliveryFilter) -> str:
    params: dict[str, Any] = filter_to_query_params(scope)
    return url_for("deliveries.index", **params)


@dataclass(frozen=True, slots=True)
class NextStepAdvice:
    """Advice on an incident. ``button`` labels the button that sends the missing events."""

    advice: str
    tone: str
    button: str | None = None


def suggest_next_step(report: IncidentReport) -> NextStepAdvice | None:
    """Return what to do now, or None if nothing is left to do."""
    incident = report.incident
    account = report.account
    if report.subscription.removed_at or not (incident.is_open or account.waiting_or_dead):
        return None
    if report.is_tenant_paused:
        return NextStepAdvice(
            f"Nothing is sent while the {portal_or_dashboard_noun('tenant')} is paused.", "warn"
        )
    send_label = (
        f"Send {format_missing_event_count(account)} now" if account.waiting_or_dead else None
    )
    if report.is_subscription_paused:
        resume = (
            f"Resume and send {format_missing_event_count(account)}"
            if account.waiting_or_dead
            else "Resume"
        )
        return NextStepAdvice(
            "Nothing is sent while it is paused. Repair it first.", "warn", resume
        )
    if incident.is_open and not report.is_endpoint_answering:
        follow_up = " Then send what is missing." if account.waiting_or_dead else ""
        button = None if report.is_replaying else send_label
        return NextStepAdvice(f"{_suggest_endpoint_fix(report)}{follow_up}".strip(), "bad", button)
    return _next_step_after_recovery(report, send_label)


def _next_step_after_recovery(report: IncidentReport, send_label: str | None) -> NextStepAdvice:
    account = report.account
    if account.dead and not report.is_replaying:
        return NextStepAdvice(
            "What has failed is not sent again until you ask for it.", "warn", send_label
        )
    if account.waiting_or_dead:
        button = None if report.is_replaying else send_label
        return NextStepAdvice("The rest is on its way.", "busy", button)
    return NextStepAdvice(
        f"The incident ends after {RECOVERED_AFTER_NO_FAILURE_FOR.seconds} s without a failure.",
        "busy",
    )


def _suggest_endpoint_fix(report: IncidentReport) -> str:
    incident = report.incident
    failure = report.last_failure
    if is_portal_request():
        return customer_wording.suggest_fix_for_failure(
            incident.status, incident.cause, failure and failure.message
        )
    reason = reason_for_code(incident.cause)
    return f"{reason.detail[0].upper()}{reason.detail[1:]}: {reason.advice_for_operator}."


@dataclass(frozen=True, slots=True)
class IncidentTimelineRow:
    """A line of the timeline as it is shown. ``quote`` is the start of the server's response."""

    entry: IncidentTimelineEntry
    tone: str
    glyph: str
    link: str | None = None
    url: str | None = None
    quote: str | None = None


def build_timeline_rows(report: IncidentReport) -> Sequence[IncidentTimelineRow]:
    """Return the incident's timeline, worded for an operator or, in the portal, a customer."""
    return [
        _build_timeline_row(entry)
        for entry in build_incident_timeline(report, for_customer=is_portal_request())
    ]


def _build_timeline_row(entry: IncidentTimelineEntry) -> IncidentTimelineRow:
    tone, glyph = _TIMELINE_COLOURS_AND_ICONS[entry.kind]
    if entry.is_bad:
        tone = "bad"
    if entry.replay_id:
        url = url_for("replays.show", replay_id=entry.replay_id)
        return IncidentTimelineRow(entry, tone, glyph, "See the replay", url)
    if failure := entry.failure:
        url = url_for("deliveries.show", delivery_id=failure.delivery_id)
        quote = None
        if failure.attempt:
            quote = read_response_excerpt(failure.delivery_id, failure.attempt)
        return IncidentTimelineRow(entry, tone, glyph, "See the delivery", url, quote)
    return IncidentTimelineRow(entry, tone, glyph)

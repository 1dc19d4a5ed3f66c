"""View logic for incident pages: the list filter, the suggested next step and the timeline."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any, Final, NamedTuple, cast

from flask import g, url_for
from werkzeug.datastructures import MultiDict

from fencepost import operations as ops
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.database import current_request_connection
from fencepost.dashboard.runtime import is_portal_request, portal_or_dashboard_noun
from fencepost.dashboard.ui import presentation
from fencepost.dashboard.ui.actions import is_read_only
from fencepost.dashboard.ui.filters import (
    narrow_to_dead_letters,
    pick_single_params,
)
from fencepost.dashboard.ui.log_filter import log_url_of
from fencepost.dashboard.ui.presentation import StateStyle
from fencepost.dashboard.ui.revealing import read_response_excerpt
from fencepost.dashboard.ui.window import NOTHING_PICKED
from fencepost.deliveries import customer_wording, filters
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.places import Place
from fencepost.deliveries.reasons import DOUBT_BY_WHOSE, Whose, reason_for_code
from fencepost.deliveries.states import WAITING
from fencepost.health.account import MAX_COUNTED
from fencepost.health.incidents import (
    RECOVERED_AFTER_NO_FAILURE_FOR,
    HealthStatus,
    HistoryStepKind,
    Incident,
    IncidentEnd,
    IncidentStage,
)
from fencepost.health.story import (
    IncidentReport,
    IncidentTimelineEntry,
    IncidentTimelineEntryKind,
    build_incident_timeline,
)
from fencepost.store.configuration.subscriptions import MANAGED_MESSAGE
from fencepost.store.health.incidents import IncidentFilter
from fencepost.store.lists import resolve_relative_times

_BADGES_BY_STAGE: Final[Mapping[IncidentStage, StateStyle]] = {
    IncidentStage.FAILING: StateStyle("Open", "bad", "failing"),
    IncidentStage.TOLD: StateStyle("Open, reported", "bad", "failing"),
    IncidentStage.PAUSED: StateStyle("Paused", "warn", "paused"),
    IncidentStage.RECOVERED: StateStyle("Recovered", "warn", "recovering"),
    IncidentStage.SETTLED: StateStyle("Settled", "ok", "healthy"),
}
_OFF_BADGE: Final = StateStyle("Off", "warn", "paused")
_CLOSED_BADGE: Final = StateStyle("Closed", "quiet", "square")
_LABEL_BY_PLACE: Final[Mapping[Place, str]] = {
    Place.ARRIVED: "Arrived since",
    Place.WAITING: "Waiting",
    Place.PAUSED: "Paused",
    Place.DEAD: "Dead letters",
    Place.DISCARDED: "Discarded",
    Place.FILTERED: "Filtered out",
    Place.ERASED: "Erased",
    Place.PASSED_BY: "Passed it by",
}
_PLACES_ALWAYS_SHOWN: Final = {Place.ARRIVED, Place.WAITING, Place.DEAD}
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
    HistoryStepKind.TURNED_OFF: ("warn", "square"),
    HistoryStepKind.REASSIGNED: ("quiet", "arrow"),
    HistoryStepKind.DISCARDED: ("warn", "cross"),
    HistoryStepKind.ERASED: ("warn", "cross"),
}
"""The colour tone and icon of each kind of timeline entry."""


def read_incident_filter(args: MultiDict[str, str]) -> tuple[IncidentFilter, str]:
    """Parse the incident list's filter, and return it with its cursor scope.

    Raises InvalidInputError.
    """
    params = pick_single_params(args, ("tenant", "sub", "from", "to", "unsettled"))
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


def incident_status_badge(incident: Incident, *, have_all_arrived: bool = True) -> StateStyle:
    """Return the badge of an incident. A settled one is green only after a full recovery."""
    if incident.settled_at and not (incident.recovered_at and have_all_arrived):
        return _CLOSED_BADGE
    if incident.ended_by == IncidentEnd.OFF:
        return _OFF_BADGE
    if incident.is_open and incident.health is HealthStatus.RECOVERING:
        return presentation.SUBSCRIPTION_HEALTH_STYLES[HealthStatus.RECOVERING]
    if is_portal_request() and incident.stage is IncidentStage.TOLD:
        return _BADGES_BY_STAGE[IncidentStage.FAILING]
    return _BADGES_BY_STAGE[incident.stage]


def describe_last_failure(incident: Incident) -> str:
    """Describe an incident's last failure, without a full stop."""
    return describe_cause(incident.cause, incident.status)


def describe_cause(error: str, status: int | None) -> str:
    """Describe a failure in the reader's words, without a full stop."""
    if is_portal_request():
        return customer_wording.describe_attempt_outcome(status, error)
    cause = presentation.error_class_label(error)
    return f"{cause} ({status})" if status else cause


def format_failure_duration(incident: Incident) -> str:
    """Return how long an incident's endpoint failed, or has been failing so far."""
    end = incident.recovered_at or incident.closed_at or g.now
    return presentation.format_duration_seconds(max(0, (end - incident.began_at).total_seconds()))


class AccountFigure(NamedTuple):
    """A count of an incident's events, and the URL that lists them."""

    name: str
    label: str
    text: str
    url: str | None


def account_figures(report: IncidentReport) -> list[AccountFigure]:
    """Return the total of an incident's account, and the count of each place that matters."""
    account = report.account
    touched = f"{account.touched:,}{'+' if account.is_capped else ''}"
    # No list has the events that passed the endpoint by too.
    everything = DeliveryFilter(incident=report.incident.id, part="own" if account.apart else None)
    url = None if account.passed_by else delivery_list_url(everything)
    figures = [AccountFigure("touched", "Events affected", touched, url)]
    for place in _LABEL_BY_PLACE:
        count = account.count_in(place)
        if count or place in _PLACES_ALWAYS_SHOWN:
            text = presentation.format_capped_count(count, MAX_COUNTED)
            words = label_place(place)
            figures.append(AccountFigure(place, words, text, _place_url(report, place)))
    return figures


def label_place(place: Place) -> str:
    """Name a place of the account in the reader's words."""
    if place is Place.DISCARDED and is_portal_request():
        return "Cancelled"
    return portal_or_dashboard_noun(_LABEL_BY_PLACE[place])


def _place_url(report: IncidentReport, place: Place) -> str:
    account = report.account
    sub = report.subscription
    if place is Place.PASSED_BY:
        period: dict[str, Any] = {
            "from": filters.format_time_bound(min(each.since for each in account.off_periods)),
            "to": None
            if sub.state == "off" and not report.incident.settled_at
            else filters.format_time_bound(max(each.until for each in account.off_periods)),
        }
        if is_portal_request():
            return url_for("events.index", passed_by=sub.id, **period)
        return url_for("deliveries.index", sub=sub.id, unsent=1, picked=NOTHING_PICKED, **period)
    return delivery_list_url(place_filter(report, place))


def place_filter(report: IncidentReport, place: Place) -> DeliveryFilter:
    """Return the filter that lists the deliveries in one place of an account."""
    if any(each.count_in(place) for each in report.account.apart):
        return DeliveryFilter(incident=report.incident.id, account=place, part="own")
    return _place_filter_with_apart(report, place)


def link_what_is_apart(report: IncidentReport) -> list[tuple[str, str]]:
    """Return the words and the URL for each kind of what the endpoint lacks besides."""
    of_incident = DeliveryFilter(incident=report.incident.id)
    dead = narrow_to_dead_letters(of_incident)
    scopes = {"older": dead, "later": dead, "retried": of_incident, "newer": of_incident}
    noun = "event" if is_portal_request() else "dead letter"
    return [
        (words, delivery_list_url(replace(scope, part=kind)))
        for kind, scope in scopes.items()
        if (words := report.account.apart_in_words(noun, [kind], presentation.viewer_time_zone()))
    ]


def _place_filter_with_apart(report: IncidentReport, place: Place) -> DeliveryFilter:
    account = report.account.with_apart
    # What an endpoint lacks may be from before or after its incident.
    if place in {Place.WAITING, Place.PAUSED, Place.DEAD} and account.count_in(place):
        return DeliveryFilter(sub=(report.subscription.id,), account=place)
    # The portal cannot filter by ``discarded``.
    if place is Place.ERASED and account.erased == account.to_close and not is_portal_request():
        return DeliveryFilter(sub=(report.subscription.id,), account=place, discarded=False)
    return DeliveryFilter(incident=report.incident.id, account=place)


def delivery_list_url(scope: DeliveryFilter) -> str:
    """Return the URL that lists a filter's deliveries."""
    if is_portal_request():
        return log_url_of(scope)
    params: dict[str, Any] = scope.to_params()
    if scope.since or scope.until:
        params["picked"] = NOTHING_PICKED
    return url_for("deliveries.index", **params)


@dataclass(frozen=True, slots=True)
class NextStepAdvice:
    """Advice on an incident, with the labels of the buttons that go with it.

    Attributes:
        send: the button that sends the missing events.
        resume: the button that opens the subscription's own dialog for resuming.
        discard: the button that gives up on what is stranded.
    """

    advice: str
    tone: str
    send: str | None = None
    resume: str | None = None
    discard: str | None = None


def suggest_next_step(report: IncidentReport) -> NextStepAdvice | None:
    """Return what to do now, or None if nothing is left to do."""
    step = _choose_next_step(report)
    return replace(step, discard=label_discard_button(report)) if step else None


def waiting_filter(report: IncidentReport) -> DeliveryFilter | None:
    """Return the filter for a bulk discard of what waits, if any does. The portal has none."""
    if is_portal_request() or not (report.account.waiting or report.account.paused):
        return None
    of_sub = DeliveryFilter(sub=(report.subscription.id,), until=report.incident.over_at)
    return replace(of_sub, state=tuple(sorted(WAITING)))


def _choose_next_step(report: IncidentReport) -> NextStepAdvice | None:
    incident = report.incident
    if report.subscription.removed_at or (incident.settled_at and not report.account.has_missing):
        return None
    if report.is_tenant_paused:
        return NextStepAdvice(
            f"Nothing is sent while the {portal_or_dashboard_noun('tenant')} is paused.", "warn"
        )
    if report.subscription.is_stopped:
        return _next_step_while_stopped(report)
    account = report.account
    send = None
    if account.has_sendable and not report.is_replaying:
        send = f"Replay {report.count_in_words(account.sendable)}"
    elif any(each.dead > each.staying for each in account.apart) and not report.is_replaying:
        send = "Replay"
    if incident.is_open and not (report.is_endpoint_answering or incident.is_excused):
        needs_click = (account.dead or account.to_fetch) if report.is_down else account.has_sendable
        follow_up = " Then replay what is missing." if needs_click else ""
        return NextStepAdvice(f"{_suggest_endpoint_fix(report)}{follow_up}".strip(), "bad", send)
    return _next_step_after_recovery(report, send)


def _next_step_while_stopped(report: IncidentReport) -> NextStepAdvice:
    account = report.account
    is_off = report.subscription.state == "off"
    verb = "Turn on" if is_off else "Resume"
    state = (
        "It gets no events while it is off." if is_off else "Nothing is sent while it is paused."
    )
    if is_read_only(report.subscription, g.actor):
        return NextStepAdvice(f"{state} {MANAGED_MESSAGE}", "warn")
    if why := ops.plans.read_allowance(ctx).why_not_turn_on(report.subscription):
        return NextStepAdvice(f"{state} {why}", "warn")
    if not report.has_caused_stop:
        return NextStepAdvice(
            f"{state} This incident did not cause that.", "warn", resume=f"{verb}…"
        )
    if account.has_sendable:
        verb += f" and replay {report.count_in_words(account.sendable)}"
    return NextStepAdvice(f"{state} Repair it first.", "warn", verb)


def _next_step_after_recovery(report: IncidentReport, send: str | None) -> NextStepAdvice | None:
    account = report.account
    if send and account.has_sendable and (account.dead or account.to_fetch or not account.missing):
        what = (
            "What has failed is not sent again" if account.dead else "What passed it by is not sent"
        )
        return NextStepAdvice(f"{what} until you ask for it.", "warn", send)
    if account.has_missing:
        needs_click = account.dead or account.to_fetch
        is_on_hold = account.on_hold or (needs_click and not account.has_sendable)
        advice = (
            "What is on hold cannot be sent until the hold ends."
            if is_on_hold
            else "The rest is on its way."
        )
        return NextStepAdvice(advice, "busy", send)
    if account.to_close:
        advice = "What was erased cannot be sent. Discard it to close the incident."
        return NextStepAdvice(advice, "warn")
    if account.with_apart.stranded:
        return NextStepAdvice("Replay or discard the others to settle the incident.", "warn", send)
    if report.is_endpoint_answering:
        seconds = RECOVERED_AFTER_NO_FAILURE_FOR.seconds
        return NextStepAdvice(f"The incident ends after {seconds} s without a failure.", "busy")
    return None


def label_discard_button(report: IncidentReport) -> str | None:
    """Return the label of the button that gives up on what is stranded, if anything is."""
    account = report.account
    if report.subscription.state == "off":
        return None
    if account.stranded or account.may_have_more_to_fetch:
        return f"Discard {account.in_words(account.stranded)}"
    return "Discard" if account.with_apart.stranded else None


def _suggest_endpoint_fix(report: IncidentReport) -> str:
    incident = report.incident
    failure = report.last_failure
    if is_portal_request():
        return customer_wording.suggest_fix_for_failure(
            incident.status, incident.cause, failure and failure.message, whose=incident.whose
        )
    reason = reason_for_code(incident.cause)
    is_alone = incident.whose in {Whose.THEIRS, Whose.UNKNOWN}
    advice = f": {reason.advice_for_operator}" if is_alone else ""
    cause = presentation.error_class_label(incident.cause)
    sentences = (cause + advice, DOUBT_BY_WHOSE.get(incident.whose))
    return " ".join(f"{each}." for each in sentences if each)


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

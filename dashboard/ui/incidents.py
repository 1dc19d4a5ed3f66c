"""View logic for incident pages: the list filter, the suggested next step and the timeline."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final, NamedTuple, cast

from flask import g, url_for
from werkzeug.datastructures import MultiDict

from fencepost.dashboard.db.database import connection
from fencepost.dashboard.runtime import is_portal, word
from fencepost.dashboard.ui import presentation
from fencepost.dashboard.ui.filters import to_params
from fencepost.dashboard.ui.presentation import Look
from fencepost.dashboard.ui.revealing import read_excerpt
from fencepost.deliveries import customer_wording, filters
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.reasons import reason_of
from fencepost.errors import InvalidInputError
from fencepost.health.incidents import QUIET, Health, Incident, Stage, StepKind
from fencepost.health.story import (
    MAX_COUNTED,
    Entry,
    EntryKind,
    Story,
    count_missing,
    parts_of,
    timeline,
)
from fencepost.store.health.incidents import IncidentFilter
from fencepost.store.lists import pin

_STAGES: Final[Mapping[Stage, Look]] = {
    Stage.FAILING: Look("Open", "bad", "failing"),
    Stage.TOLD: Look("Open, reported", "bad", "failing"),
    Stage.PAUSED: Look("Paused", "warn", "paused"),
    Stage.RECOVERED: Look("Recovered", "warn", "recovering"),
    Stage.SETTLED: Look("Settled", "ok", "healthy"),
}
_MARKS: Final[Mapping[str, tuple[str, str]]] = {
    EntryKind.EDITED: ("quiet", "pen"),
    EntryKind.FIRST_FAILURE: ("bad", "cross"),
    EntryKind.LAST_FAILURE: ("bad", "cross"),
    EntryKind.MAIL: ("quiet", "inbox"),
    EntryKind.REPLAY: ("busy", "replay"),
    EntryKind.SETTLED: ("ok", "healthy"),
    StepKind.OPENED: ("bad", "failing"),
    StepKind.TOLD: ("quiet", "arrow"),
    StepKind.REMINDED: ("warn", "clock"),
    StepKind.PAUSED: ("warn", "pause"),
    StepKind.RESUMED: ("quiet", "play"),
    StepKind.RECOVERED: ("ok", "check"),
    StepKind.RELAPSED: ("bad", "loop"),
    StepKind.REMOVED: ("quiet", "square"),
}
"""The colour tone and icon of each kind of timeline entry."""


def read_incident_filter(args: MultiDict[str, str]) -> tuple[IncidentFilter, str]:
    """Parse the incident list's filter, and return it with its cursor scope.

    Raises InvalidInputError.
    """
    given = {name: args.getlist(name) for name in ("tenant", "sub", "from", "to", "unsettled")}
    for name, values in given.items():
        if values[1:]:
            raise InvalidInputError(name, f"{name} is given more than once")
    is_unsettled = filters.flag("unsettled", next(iter(given.pop("unsettled")), None))
    asked = DeliveryFilter.from_params(given)
    times = pin(connection(), asked)
    scope = IncidentFilter(
        sub=next(iter(asked.sub), None),
        tenant=next(iter(asked.tenant), None),
        since=cast("datetime | None", times.since),
        until=cast("datetime | None", times.until),
        only="unsettled" if is_unsettled else None,
    )
    return scope, f"incidents {asked.fingerprint()} {scope.only}"


def stage_look(incident: Incident) -> Look:
    """Return the badge of an incident."""
    if incident.is_open and incident.health is Health.RECOVERING:
        return presentation.HEALTHS[Health.RECOVERING]
    if is_portal() and incident.stage is Stage.TOLD:
        return _STAGES[Stage.FAILING]
    return _STAGES[incident.stage]


def cause_of(incident: Incident) -> str:
    """Describe an incident's last failure, without a full stop."""
    if is_portal():
        return customer_wording.outcome(incident.status, incident.cause)
    cause = presentation.cause(incident.cause)
    return f"{cause} ({incident.status})" if incident.status else cause


def lasted(incident: Incident) -> str:
    """Return how long an endpoint failed, or has so far."""
    end = incident.recovered_at or incident.closed_at or g.now
    return presentation.duration(max(0, (end - incident.began_at).total_seconds()))


class Count(NamedTuple):
    """A count of an incident's deliveries with one outcome, and the URL that lists them."""

    name: str
    label: str
    text: str
    url: str | None


def counts(story: Story) -> list[Count]:
    """Return the counts of the deliveries that an incident affected, in total and by outcome."""
    account = story.account
    id_ = story.incident.id
    labels = {"arrived": "Arrived since", "waiting": "Waiting", "dead": word("Dead letters")}
    if account.discarded:
        labels["discarded"] = "Cancelled" if is_portal() else "Discarded"
    touched = f"{account.touched:,}{'+' if account.is_capped else ''}"
    found = [Count("touched", "Events affected", touched, _list_url(DeliveryFilter(incident=id_)))]
    for name, label in labels.items():
        has_list = not (is_portal() and name == "discarded")
        url = _list_url(parts_of(id_)[name]) if has_list else None
        text = presentation.capped(getattr(account, name), MAX_COUNTED)
        found.append(Count(name, label, text, url))
    return found


def _list_url(scope: DeliveryFilter) -> str:
    params: dict[str, Any] = to_params(scope)
    return url_for("deliveries.index", **params)


@dataclass(frozen=True, slots=True)
class NextStep:
    """Advice on an incident. ``button`` labels the button that sends the missing events."""

    advice: str
    tone: str
    button: str | None = None


def next_step(story: Story) -> NextStep | None:
    """Return what to do now, or None if nothing is left to do."""
    incident, account = story.incident, story.account
    if story.subscription.removed_at or not (incident.is_open or account.missing):
        return None
    if story.is_tenant_paused:
        return NextStep(f"Nothing is sent while the {word('tenant')} is paused.", "warn")
    send = f"Send {count_missing(account)} now" if account.missing else None
    if story.is_paused:
        resume = f"Resume and send {count_missing(account)}" if account.missing else "Resume"
        return NextStep("Nothing is sent while it is paused. Repair it first.", "warn", resume)
    if incident.is_open and not story.is_answering:
        then = " Then send what is missing." if account.missing else ""
        button = None if story.is_replaying else send
        return NextStep(f"{_repair(story)}{then}".strip(), "bad", button)
    return _next_step_after_recovery(story, send)


def _next_step_after_recovery(story: Story, send: str | None) -> NextStep:
    account = story.account
    if account.dead and not story.is_replaying:
        return NextStep("What has failed is not sent again until you ask for it.", "warn", send)
    if account.missing:
        return NextStep("The rest is on its way.", "busy", None if story.is_replaying else send)
    return NextStep(f"The incident ends after {QUIET.seconds} s without a failure.", "busy")


def _repair(story: Story) -> str:
    incident = story.incident
    failure = story.last_failure
    if is_portal():
        return customer_wording.hint(incident.status, incident.cause, failure and failure.message)
    reason = reason_of(incident.cause)
    return f"{reason.detail[0].upper()}{reason.detail[1:]}: {reason.operators_advice}."


@dataclass(frozen=True, slots=True)
class Line:
    """A line of the timeline as it is shown. ``quote`` is the start of the server's response."""

    entry: Entry
    tone: str
    glyph: str
    link: str | None = None
    url: str | None = None
    quote: str | None = None


def lines(story: Story) -> Sequence[Line]:
    """Return the incident's timeline, worded for an operator or, in the portal, a customer."""
    return [_line(entry) for entry in timeline(story, for_customer=is_portal())]


def _line(entry: Entry) -> Line:
    tone, glyph = _MARKS[entry.kind]
    if entry.is_bad:
        tone = "bad"
    if entry.replay_id:
        url = url_for("replays.show", replay_id=entry.replay_id)
        return Line(entry, tone, glyph, "See the replay", url)
    if failure := entry.failure:
        url = url_for("deliveries.show", delivery_id=failure.delivery_id)
        quote = read_excerpt(failure.delivery_id, failure.attempt) if failure.attempt else None
        return Line(entry, tone, glyph, "See the delivery", url, quote)
    return Line(entry, tone, glyph)

"""The report of an incident: its account, its headline, and a timeline."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta, tzinfo
from enum import StrEnum
from functools import partial
from typing import Final, NamedTuple
from uuid import UUID

from fencepost.deliveries import customer_wording
from fencepost.deliveries.grouping import group_by
from fencepost.deliveries.places import Place
from fencepost.deliveries.reasons import reason_for_code
from fencepost.health.account import Account
from fencepost.health.diagnosis import DOWN_NOTE, qualified_subscription_name
from fencepost.health.incidents import (
    AUTO_PAUSE_AFTER,
    HistoryStepKind,
    Incident,
    IncidentHistoryStep,
    PauseCause,
)
from fencepost.health.messages import MailSendingStatus
from fencepost.models import AuditEntry, Replay, Subscription, SubscriptionReplayProgress
from fencepost.text import (
    capitalize_first,
    format_count_with_noun,
    format_duration,
    format_utc_minute,
)

EDIT_LOOKBACK_PERIOD: Final = timedelta(hours=25)
"""An incident's timeline shows edits from this long before it began.

That includes a secret rotation whose overlap period has just ended.
"""

_SAME_MOMENT_TOLERANCE: Final = timedelta(milliseconds=100)
_AUDIT_ENTRY_MATCH_WINDOW: Final = timedelta(seconds=5)
_EDIT_PHRASE_BY_ACTION: Final = {
    "subscription.add": "added the endpoint",
    "subscription.update": "changed",
    "subscription.rotate_secret": "rotated the signing secret",
    "subscription.revoke_secret": "revoked the old signing secrets",
}
_PHRASE_BY_ACTOR_KIND: Final = {
    "user": "User {}",
    "token": "Token {}",
    "worker": "Worker {}",
    "cli": "{}, on the command line,",
    "guest": "{}, in the portal,",
}
_MAIL_STATE_TEMPLATES: Final = {
    "sent": "An e-mail left for {to}",
    "waiting": "An e-mail is due to leave for {to}",
    "retrying": "An e-mail to {to} has not left yet, and is tried again",
    "failed": "An e-mail to {to} could not be sent",
}


class TrailFailure(NamedTuple):
    """A failure in the trail. ``attempt`` is None if no request was sent."""

    delivery_id: UUID
    at: datetime
    status: int | None
    error: str | None
    message: str | None
    attempt: int | None


@dataclass(frozen=True, slots=True, kw_only=True)
class IncidentReport:
    """An incident and its related records, limited to what the caller may see.

    Attributes:
        actions: the audit log's entries about the subscription.
        shared_replays: the subscription's part of each replay that also went to others.
        is_tenant_paused: if true, nothing is sent even if the subscription is resumed.
        newer_id: a later incident of the subscription that has not recovered.
        is_down: its endpoint only gets probes.
    """

    incident: Incident
    subscription: Subscription
    account: Account
    steps: Sequence[IncidentHistoryStep]
    first_failure: TrailFailure | None
    last_failure: TrailFailure | None
    actions: Sequence[AuditEntry]
    mail: Sequence[MailSendingStatus]
    replays: Sequence[Replay]
    shared_replays: Mapping[UUID, SubscriptionReplayProgress]
    is_tenant_paused: bool
    newer_id: UUID | None = None
    is_down: bool = False
    next_request_at: datetime | None = None
    tenant_name: str | None = None

    def describe_waiting(self, format_time: Callable[[datetime], str] = format_utc_minute) -> str:
        """Return sentences on what its events wait for, besides a pause."""
        incident = self.incident
        sentences = [DOWN_NOTE] if self.is_down and not incident.is_excused else []
        if self.is_down and incident.rests_until and incident.down_since == incident.rests_since:
            sentences = [f"It has asked us to wait until {format_time(incident.rests_until)}."]
        if clause := self.account.on_hold_in_words:
            sentences.append(f"{clause.capitalize()}, which uses no attempts.")
        elif self.next_request_at and self.account.waiting:
            request = "probe" if self.is_down else "attempt"
            sentences.append(f"The next {request} is due at {format_time(self.next_request_at)}.")
        if self.account.is_fan_out_behind:
            sentences.append("Events that are not queued yet are not counted.")
        return " ".join(sentences)

    @property
    def has_caused_stop(self) -> bool:
        """Whether the subscription is paused or off now because of this incident."""
        sub = self.subscription
        is_automatic = PauseCause.from_stop_cause(sub.stop_cause) != PauseCause.MANUAL
        is_current = self.incident.closed_at in {None, sub.off_at}  # turning off closes it
        return sub.is_stopped and is_automatic and is_current

    def count_in_words(self, count: int) -> str:
        """Return a count of the account's missing events with its noun."""
        return self.account.in_words(count, has_filter=bool(self.subscription.filter))

    @property
    def is_replaying(self) -> bool:
        """Whether a replay is still sending to this endpoint."""
        return any(self._sends_here(replay) for replay in self.replays if replay.state == "RUNNING")

    def _sends_here(self, replay: Replay) -> bool:
        if part := self.shared_replays.get(replay.id):
            return not (part.is_done or part.paused_reason)
        return not replay.paused_parts

    @property
    def is_endpoint_answering(self) -> bool:
        """Whether the incident is open, but a request has succeeded since the last failure."""
        return self.incident.is_open and self.incident.is_last_outcome_success


class IncidentTimelineEntryKind(StrEnum):
    """The kinds of entry in an incident's timeline, besides those of ``HistoryStepKind``."""

    EDITED = "edited"
    FIRST_FAILURE = "first_failure"
    LAST_FAILURE = "last_failure"
    MAIL = "mail"
    REPLAY = "replay"
    SETTLED = "settled"


@dataclass(frozen=True, slots=True)
class IncidentTimelineEntry:
    """A line of an incident's timeline.

    Attributes:
        is_bad: the line reports a problem, such as an e-mail that could not be sent.
    """

    at: datetime
    kind: str
    summary: str
    detail: str | None = None
    failure: TrailFailure | None = None
    replay_id: UUID | None = None
    is_bad: bool = False


def incident_headline(report: IncidentReport, *, for_customer: bool, zone: tzinfo = UTC) -> str:
    """Say in one line where the incident stands."""
    incident = report.incident
    sub = report.subscription
    tenant = None if for_customer else incident.tenant
    name = qualified_subscription_name(tenant, sub.name, report.tenant_name)
    if sub.removed_at:
        when = "" if incident.recovered_at else " while it failed"
        account = report.account.with_apart
        unwanted_or_arrived = account.filtered + account.arrived
        lost = account.touched - unwanted_or_arrived + account.later + account.later_erased
        never_arrived = f"; {report.count_in_words(lost)} never arrived" if lost else ""
        return f"{name} was removed{when}{never_arrived}"
    if sub.tenant not in {incident.tenant, "*"}:
        when = "after it recovered" if incident.recovered_at else "while it failed"
        return f"{name} was given to a tenant {when}"
    if incident.recovered_at or incident.settled_at or not (incident.is_open or sub.state == "off"):
        return _headline_after_trouble(report, name, for_customer=for_customer, zone=zone)
    return f"{name} {_describe_trouble(report)}"


def _describe_trouble(report: IncidentReport) -> str:
    sub = report.subscription
    if sub.state == "off":
        cause = " by a 410" if sub.stop_cause == PauseCause.GONE else ""
        passed = report.account.passed_by
        passed_by = f"; {report.count_in_words(passed)} passed it by" if passed else ""
        return f"was turned off{cause}{passed_by}"
    if sub.is_stopped:
        return "is paused"
    if report.is_endpoint_answering:
        suffix = ", and nothing is missing" if report.account.with_apart.have_all_arrived else ""
        return f"is answering again{suffix}"
    if report.incident.is_excused and report.incident.failing_since:
        return "failed on events that were put on hold"
    return "failed during a problem on our side" if report.incident.is_excused else "is failing"


def _headline_after_trouble(
    report: IncidentReport, name: str, *, for_customer: bool, zone: tzinfo
) -> str:
    account = report.account
    if account.have_all_arrived and report.incident.recovered_at and not report.newer_id:
        return "This outage lost nothing" if account.apart_in_words() else "Nothing is missing"
    past = "recovered" if report.incident.recovered_at else "was turned off while it failed"
    complaints = [state] if (state := _describe_new_trouble(report)) else []
    if report.incident.recovered_at and not complaints:
        past = "works again"
    if account.on_hold == account.missing + account.later > 0:
        complaints.append(account.on_hold_in_words)
    elif account.has_missing:
        complaints.append(f"has missed {report.count_in_words(account.missing)}")
    elif account.later:
        complaints.append(f"has missed {report.count_in_words(account.later)} since")
    elif account.is_fan_out_behind:
        complaints.append("may lack events that are not queued yet")
    given_up = account.given_up_in_words(for_customer=for_customer, zone=zone)
    # Only stored events show a loss. One that is just on record may have been made up for since.
    is_loss_stored = replace(account, given_up=()).given_up_in_words(for_customer=for_customer)
    if is_loss_stored and not complaints:
        return f"{name} {past}, but not all events arrived: {given_up}"
    but = f", but {' and '.join(complaints)}" if complaints else ""
    return f"{name} {past}{but}{f'; {given_up}' if given_up else ''}"


def _describe_new_trouble(report: IncidentReport) -> str | None:
    if report.subscription.state == "off":
        return "is off now"
    if report.subscription.is_stopped or report.is_tenant_paused:
        return "is paused now"
    return "is failing again" if report.newer_id else None


def build_incident_timeline(
    report: IncidentReport, *, for_customer: bool
) -> list[IncidentTimelineEntry]:
    """Return the entries of an incident's timeline, oldest first."""
    builder = _IncidentTimelineBuilder(report, for_customer=for_customer)
    entries = [
        *builder.entries_for_config_edits(),
        *builder.failure_entries(),
        *builder.entries_from_stored_history(),
        *builder.entries_for_emails(),
        *builder.entries_for_replays(),
        *builder.entries_for_given_up(),
        *builder.entries_for_settlement(),
    ]
    return sorted(entries, key=lambda entry: entry.at)


class _IncidentTimelineBuilder:
    """Builds an incident's timeline entries, worded for the operator or for the customer."""

    def __init__(self, report: IncidentReport, *, for_customer: bool) -> None:
        self._report = report
        self._incident = report.incident
        self._for_customer = for_customer

    def entries_for_config_edits(self) -> Iterator[IncidentTimelineEntry]:
        for action in self._report.actions:
            description = _EDIT_PHRASE_BY_ACTION.get(action.action)
            if description is None:
                continue
            if action.action == "subscription.add" and action.created_at > self._incident.began_at:
                continue
            if action.action == "subscription.update":
                if not action.params:
                    continue
                description += " " + ", ".join(sorted(action.params)).replace("_", " ")
            yield IncidentTimelineEntry(
                action.created_at,
                IncidentTimelineEntryKind.EDITED,
                f"{self._describe_actor(action.actor)} {description}",
            )

    def _describe_actor(self, actor: str) -> str:
        if self._for_customer:
            return "You"
        kind, _, name = actor.partition(" ")
        phrase = _PHRASE_BY_ACTOR_KIND.get(kind)
        return phrase.format(name) if phrase and name else actor

    def failure_entries(self) -> Iterator[IncidentTimelineEntry]:
        first = self._report.first_failure
        last = self._report.last_failure
        kind = IncidentTimelineEntryKind.FIRST_FAILURE
        if first is None:
            yield IncidentTimelineEntry(self._incident.began_at, kind, "First failure")
        else:
            yield self._failure_entry(first, kind, "First failure")
        if last and last != first:
            label = "Latest failure" if self._incident.is_open else "Last failure"
            yield self._failure_entry(last, IncidentTimelineEntryKind.LAST_FAILURE, label)

    def _failure_entry(
        self, failure: TrailFailure, kind: IncidentTimelineEntryKind, label: str
    ) -> IncidentTimelineEntry:
        if self._for_customer:
            description = customer_wording.describe_attempt_outcome(failure.status, failure.error)
            description = description[:1].lower() + description[1:]
        else:
            description = failure.message or reason_for_code(failure.error or "failed").detail
        return IncidentTimelineEntry(failure.at, kind, f"{label}: {description}", failure=failure)

    def entries_from_stored_history(self) -> Iterator[IncidentTimelineEntry]:
        for step in self._report.steps:
            if step.kind == HistoryStepKind.TOLD:
                yield from self._entries_for_notice_events(step)
            elif summary := self._describe_step(step):
                yield IncidentTimelineEntry(self._time_of_step(step), step.kind, summary)

    def _time_of_step(self, step: IncidentHistoryStep) -> datetime:
        """Return a step's time. A pause for 410 Gone never appears before the 410 itself."""
        if step.note != PauseCause.GONE:
            return step.at
        relapses = (each.at for each in self._report.steps if each.kind == HistoryStepKind.RELAPSED)
        failures = [self._incident.began_at, self._incident.last_failure_at, *relapses]
        return max([step.at, *(at for at in failures if at - step.at < _SAME_MOMENT_TOLERANCE)])

    def _describe_step(self, step: IncidentHistoryStep) -> str | None:
        """Return a step's summary, or None for a step that is redundant or of an unknown kind."""
        if step.kind == HistoryStepKind.PAUSED:
            return self._describe_stop(step, "paused")
        if step.kind == HistoryStepKind.TURNED_OFF:
            return self._describe_stop(step, "turned off")
        if step.kind == HistoryStepKind.RESUMED:
            actor = self._find_actor_of_step(step, "subscription.resume")
            return f"{self._describe_actor(actor)} resumed it" if actor else "It was resumed"
        summaries: dict[str, str] = {
            HistoryStepKind.OPENED: "The failures went on, and became an incident",
            HistoryStepKind.REMINDED: "The pause was a day away, so a reminder was due",
            HistoryStepKind.RECOVERED: "Deliveries got through again",
            HistoryStepKind.RELAPSED: "It failed again",
            HistoryStepKind.REMOVED: "The endpoint was removed",
            HistoryStepKind.REASSIGNED: "The endpoint was given to a tenant",
        }
        is_at_once = step.at - self._incident.began_at < _SAME_MOMENT_TOLERANCE
        if step.kind == HistoryStepKind.OPENED and is_at_once:
            return None
        return summaries.get(step.kind)

    def _describe_stop(self, step: IncidentHistoryStep, verb: str) -> str:
        if step.note == PauseCause.GONE:
            return f"It was {verb}, because it answered 410 Gone"
        if step.note == PauseCause.FAILING:
            return f"It was {verb} after {AUTO_PAUSE_AFTER.days} days without a success"
        done = "paused it" if verb == "paused" else "turned it off"
        if actor := self._find_actor_of_step(step, "subscription.pause"):
            return f"{self._describe_actor(actor)} {done}"
        return f"We {done}" if self._for_customer else f"It was {verb} by hand"

    def _find_actor_of_step(self, step: IncidentHistoryStep, name: str) -> str | None:
        for action in self._report.actions:
            is_near = abs(action.created_at - step.at) < _AUDIT_ENTRY_MATCH_WINDOW
            if action.action == name and is_near:
                return action.actor
        return None

    def _entries_for_notice_events(
        self, step: IncidentHistoryStep
    ) -> Iterator[IncidentTimelineEntry]:
        """Yield the entry that says who was notified by event. E-mails have their own entries."""
        tenant = self._report.tenant_name or self._incident.tenant
        endpoints = int(step.note or 0)
        others = "other endpoint" if endpoints == 1 else f"{endpoints} other endpoints"
        is_mailed = any(message.tenant for message in self._report.mail)
        entry = partial(IncidentTimelineEntry, step.at, step.kind)
        if self._for_customer:
            if endpoints:
                yield entry(f"We sent a notice to your {others}")
        elif tenant is None:
            yield entry("An alert was published")
        elif endpoints:
            yield entry(f"A notice went to {tenant}'s {others}")
        elif is_mailed or step.note is None:  # 0.4.0 did not record who got a notice
            yield entry(f"A notice for {tenant} was published")
        else:
            why = (
                "No other endpoint has chosen notices, and e-mail needs contacts and a mail server."
            )
            yield entry(f"Nobody at {tenant} was told", why, is_bad=True)

    def entries_for_emails(self) -> Iterator[IncidentTimelineEntry]:
        """Yield one entry for each group of e-mails with the same minute, content and status."""
        for messages in group_by(self._report.mail, self._mail_key).values():
            first = messages[0]
            summary = _MAIL_STATE_TEMPLATES[first.state].format(
                to=", ".join(dict.fromkeys(one.recipient for one in messages))
            )
            sentences = (self._quote_mail_titles(first), _format_as_sentence(first.last_error))
            yield IncidentTimelineEntry(
                first.sent_at or first.created_at,
                IncidentTimelineEntryKind.MAIL,
                summary,
                " ".join(filter(None, sentences)),
                is_bad=first.state in {"failed", "retrying"},
            )

    def _mail_key(self, message: MailSendingStatus) -> tuple[object, ...]:
        minute = message.created_at.replace(second=0, microsecond=0)
        return minute, self._quote_mail_titles(message), message.state, message.last_error

    def _quote_mail_titles(self, message: MailSendingStatus) -> str:
        own = (item for item in message.items if item.get("incident_id") == str(self._incident.id))
        return " ".join(f"“{item['title']}.”" for item in own)

    def entries_for_replays(self) -> Iterator[IncidentTimelineEntry]:
        for replay in self._report.replays:
            actor = self._describe_actor(replay.started_by or replay.created_by)
            events = format_count_with_noun(replay.eligible, "event")
            if part := self._report.shared_replays.get(replay.id):
                events += f", {part.eligible:,} of them for this endpoint"
            problem = _describe_replay_problem(part or replay)
            yield IncidentTimelineEntry(
                replay.started_at or replay.created_at,
                IncidentTimelineEntryKind.REPLAY,
                f"{actor} started a replay of {events}",
                problem,
                replay_id=replay.id,
                is_bad=problem is not None,
            )

    def entries_for_given_up(self) -> Iterator[IncidentTimelineEntry]:
        for each in self._report.account.given_up:
            if each.actor and not self._for_customer:
                who = self._describe_actor(each.actor)
            elif each.is_by_customer:
                who = "You" if self._for_customer else "The customer"
            else:
                who = "We" if self._for_customer else "An operator"
            verb = "cancelled" if self._for_customer else "discarded"
            events = format_count_with_noun(each.number, "event")
            kind = HistoryStepKind.DISCARDED
            if each.place == Place.PASSED_BY:
                summary = f"{who} gave up {events} that had passed it by"
            elif each.place == Place.DISCARDED:
                summary = f"{who} {verb} {events}"
            elif each.number:
                summary = f"{who} {verb} {events} that had been erased"
            else:
                kind = HistoryStepKind.ERASED
                summary = f"{who} erased payloads that it still lacked"
            yield IncidentTimelineEntry(each.at, kind, summary)

    def entries_for_settlement(self) -> Iterator[IncidentTimelineEntry]:
        incident = self._incident
        if incident.settled_at and incident.recovered_at and not self._report.account.missing:
            duration_ms = (incident.settled_at - incident.began_at) / timedelta(milliseconds=1)
            then = replace(self._report.account, later=0, is_fan_out_behind=False)
            is_whole = then.have_all_arrived
            what = "Nothing was missing any more" if is_whole else "Nothing was left to send"
            summary = f"{what}, {format_duration(duration_ms)} after it began"
            yield IncidentTimelineEntry(
                incident.settled_at, IncidentTimelineEntryKind.SETTLED, summary
            )


def _describe_replay_problem(replay: Replay | SubscriptionReplayProgress) -> str | None:
    if replay.paused_reason:
        return f"It paused itself: {replay.paused_reason}."
    failed = replay.progress.failed_again
    return f"{failed:,} failed again." if failed else None


def _format_as_sentence(text: str | None) -> str | None:
    return text and f"{capitalize_first(text).removesuffix('.')}."

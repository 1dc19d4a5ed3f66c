"""Listing incidents, reading one, and sending or discarding what its endpoint lacks."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Final, NamedTuple
from uuid import UUID

from fencepost.deliveries.filters import AuditLogFilter, DeliveryFilter
from fencepost.deliveries.pagination import KeysetPosition, Page
from fencepost.deliveries.places import Place
from fencepost.deliveries.states import WAITING, State
from fencepost.errors import ConflictError, ForbiddenError
from fencepost.health.account import Account, OffPeriod
from fencepost.health.incidents import Incident
from fencepost.health.story import EDIT_LOOKBACK_PERIOD, IncidentReport
from fencepost.models import AuditEntry, Discard, Replay
from fencepost.operations import bulk, pauses, plans
from fencepost.operations.accounts import (
    MoreThanShownError,
    Shown,
    read_account,
    require_no_more_than_shown,
)
from fencepost.operations.audit import list_audit_entries
from fencepost.operations.context import OperationContext
from fencepost.operations.mail import list_mail_about_incident
from fencepost.store.configuration.subscriptions import get_subscription, refuse_managed_to_tenant
from fencepost.store.configuration.tenant_names import read_tenant_name
from fencepost.store.configuration.tenants import is_tenant_paused
from fencepost.store.health import accounts, incidents
from fencepost.store.health.incidents import IncidentFilter
from fencepost.store.rows import read_database_time
from fencepost.store.sending.bulk import get_actions
from fencepost.store.sending.replays import find_replay_part
from fencepost.text import format_count_with_noun

_MAX_PRE_INCIDENT_AUDIT_ENTRIES: Final = 10
_MAX_AUDIT_ENTRIES_DURING: Final = 50
_MICROSECOND: Final = timedelta(microseconds=1)


class MissingEventsReplayResult(NamedTuple):
    """The result of ``send_missing_events``. ``replay`` is None if nothing needed replaying."""

    replay: Replay | None
    was_resumed: bool
    backfills: Sequence[Replay] = ()


class DiscardedMissingEvents(NamedTuple):
    """The result of ``discard_missing_events``."""

    discards: Sequence[Discard]
    passed_by: int


def list_incident_page(
    ctx: OperationContext,
    scope: IncidentFilter,
    *,
    limit: int,
    after: KeysetPosition | None = None,
    before: KeysetPosition | None = None,
) -> Page[Incident]:
    """Return a page of incidents, newest first. A tenant-bound caller sees only its incidents."""
    scope = replace(scope, tenant=ctx.caller.tenant_to_act_for(scope.tenant))
    return incidents.list_incidents(ctx.conn, scope, limit=limit, after=after, before=before)


def count_open_incidents(ctx: OperationContext) -> int:
    """Count the caller's open incidents, stopping at ``MAX_ROWS_COUNTED + 1``."""
    return incidents.count_open(ctx.conn)


def read_incident_report(
    ctx: OperationContext, id_: UUID, *, until: datetime | None = None, is_thorough: bool = False
) -> IncidentReport:
    """Read an incident's report. Raises NotFoundError.

    With ``until``, its account lacks only events from before then. For ``is_thorough``, see
    ``read_account``.
    """
    incident = incidents.get_incident(ctx.conn, id_)
    actions = _read_audit_entries(ctx, incident)
    sub = get_subscription(ctx.conn, incident.subscription_id, with_removed=True)
    account = read_account(ctx, incident, sub, until, is_thorough=is_thorough)
    conn = ctx.conn
    tenant = incident.tenant
    is_down, next_request_at = incidents.read_next_request(conn, incident)
    replays = get_actions(conn, Replay, incidents.list_related_bulk_replay_ids(conn, incident))
    return IncidentReport(
        incident=incident,
        subscription=sub,
        account=account,
        steps=incidents.read_incident_history(conn, id_),
        first_failure=incidents.read_failed_attempt(
            conn, incident.first_failure_id, incident.first_failure_seq
        ),
        last_failure=incidents.read_failed_attempt(
            conn, incident.last_failure_id, incident.last_failure_seq
        ),
        actions=actions,
        mail=list_mail_about_incident(ctx, id_, tenant, incident.began_at),
        replays=replays,
        shared_replays={
            replay.id: part
            for replay in replays
            if (part := find_replay_part(conn, replay.id, sub.id))
            and part.eligible < replay.eligible
        },
        is_tenant_paused=is_tenant_paused(conn, sub.tenant),
        newer_id=incidents.find_newer_open_incident(conn, incident),
        is_down=is_down,
        next_request_at=next_request_at,
        tenant_name=read_tenant_name(conn, tenant),
    )


def _read_audit_entries(ctx: OperationContext, incident: Incident) -> Sequence[AuditEntry]:
    """Return the subscription's latest audit entries from before and during the incident."""
    base_filter = AuditLogFilter(target=str(incident.subscription_id), outcome="done")
    before = replace(
        base_filter, since=incident.began_at - EDIT_LOOKBACK_PERIOD, until=incident.began_at
    )
    during = replace(base_filter, since=incident.began_at, until=incident.recovered_at)
    return [
        *list_audit_entries(ctx, before, limit=_MAX_PRE_INCIDENT_AUDIT_ENTRIES).rows,
        *list_audit_entries(ctx, during, limit=_MAX_AUDIT_ENTRIES_DURING).rows,
    ]


def send_missing_events(
    ctx: OperationContext,
    id_: UUID,
    shown: Shown | None = None,
    *,
    to_resume: bool | None = None,
    with_apart: bool = True,
) -> MissingEventsReplayResult:
    """Send all that an incident's endpoint lacks, and lift a pause that this incident caused.

    Under any other pause, its replay waits. Calling it again while its replay runs
    changes nothing. A button promises to send now, and passes ``to_resume``: whether it said that
    it would lift a pause. Unless ``with_apart``, other troubles' dead letters stay.

    Raises:
        MoreThanShownError: more is missing than ``shown``, or the button's promise is void.
        ConflictError: the subscription was removed, or all that is left was erased.
    """
    report, until = _read_report_to_act_on(ctx, id_, shown, with_apart=with_apart)
    account = report.account
    resumes = report.has_caused_stop
    _require_token_scopes(ctx, ["replays", "subscriptions"] if resumes else ["replays"])
    if resumes:
        refuse_managed_to_tenant(ctx.conn, report.subscription)
    require_no_more_than_shown(shown, account.missing, account)
    is_paused = report.is_tenant_paused or (
        report.subscription.is_stopped and not (resumes and to_resume)
    )
    if is_paused and to_resume is not None:
        raise MoreThanShownError("The endpoint has been stopped since. Nothing was changed.")
    if account.to_close and not (account.has_missing or resumes):
        erased = format_count_with_noun(account.to_close, "event")
        raise ConflictError(f"Nothing can be sent again: the payloads of {erased} were erased.")
    has_replay = bool(account.dead) or account.missing - account.to_fetch > account.untried
    if planned := has_replay + len(_periods_to_fetch(account)):
        with ctx.transaction() as conn:  # first, so that a refusal changes nothing
            ctx.check_replay_limit(conn, planned=planned)
    sending = _Sending(ctx, report)
    if resumes:
        with ctx.transaction():  # before any replay starts
            plans.require_room_to_turn_on(ctx, report.subscription)
        sending.resume_and_send()
    else:
        sending.send(until)
    return MissingEventsReplayResult(sending.replay, resumes, sending.backfills)


class _Sending:
    """Starts the replay and the backfills that bring what an incident's report lacks."""

    def __init__(self, ctx: OperationContext, report: IncidentReport) -> None:
        self._ctx = ctx
        self._report = report
        self._sub = report.subscription
        self._reason = f"missing from incident {report.incident.id}"
        self._earlier = [each for each in report.replays if each.reason == self._reason]
        self.replay: Replay | None = None
        self.backfills: list[Replay] = []

    def send(self, until: datetime | None) -> None:
        """Send what is missing from before ``until``, unless an earlier call is doing so."""
        if running := [each for each in self._earlier if each.state == "RUNNING"]:
            self.replay = running[0]
            return
        self._start_replay(until)
        self._start_backfills(self._report.account)

    def resume_and_send(self) -> None:
        """Send all that is missing up to the resume, in order if the subscription has one."""
        ctx = self._ctx
        self._start_replay(None)
        if not self._sub.ordered:
            pauses.resume_subscription(ctx, self._sub.id)
        elif self._sub.state == "off":  # a pause ends the passing by, and lets nothing overtake yet
            pauses.stop_subscription(ctx, self._sub.id, reason="to send what it missed in order")
        self._start_backfills(read_account(ctx, self._report.incident, self._sub))
        if self._sub.ordered:
            pauses.resume_subscription(ctx, self._sub.id)

    def _start_replay(self, until: datetime | None) -> None:
        """Replace the paused replays of earlier calls."""
        for earlier in self._earlier:
            if earlier.state == "PAUSED":
                with suppress(ConflictError):  # it has just been cancelled
                    bulk.change_action_state(self._ctx, Replay, earlier.id, "cancel")
        account = self._report.account
        if account.oldest_at is None:
            return
        scope = DeliveryFilter(sub=(self._sub.id,), until=until)
        # Beyond the cap of the count, older deliveries may be missing.
        since = self._sub.created_at if account.is_lower_bound else account.oldest_at
        if account.apart:
            scope = _narrow_to_own(scope, self._report.incident)
        draft = bulk.draft_replay(self._ctx, scope, reason=self._reason, failed_since=since)
        if draft.eligible:
            self.replay = bulk.start_own_draft(self._ctx, draft)

    def _start_backfills(self, account: Account) -> None:
        for period in _periods_to_fetch(account):
            draft = _draft_backfill(self._ctx, self._sub.id, period, self._reason)
            if draft.eligible:
                is_follow_up = bool(self.replay or self.backfills)
                started = bulk.start_own_draft(self._ctx, draft, is_follow_up=is_follow_up)
                self.backfills.append(started)


def discard_missing_events(
    ctx: OperationContext, id_: UUID, shown: Shown | None = None, *, with_apart: bool = True
) -> DiscardedMissingEvents:
    """Give up on an endpoint's dead letters, erased ones too, and on what passed it by.

    Raises:
        MoreThanShownError: there are more of them than ``shown``.
        ConflictError: the subscription was removed or is off, or more may have passed it by.
    """
    report, until = _read_report_to_act_on(ctx, id_, shown, with_apart=with_apart)
    account = report.account
    sub = report.subscription
    _require_token_scopes(ctx, ["discards", "subscriptions"] if account.to_fetch else ["discards"])
    if sub.state == "off":
        raise ConflictError("The endpoint is off, so more passes it by. Turn it on, or remove it.")
    if account.may_grow and _periods_to_fetch(account):
        raise ConflictError(
            "Events from when it was off may still be in an open transaction, so they cannot be"
            " counted yet. Nothing was changed; try again in a minute."
        )
    require_no_more_than_shown(shown, account.stranded, account)
    scopes = []
    if account.dead or account.to_close:
        scopes.append(DeliveryFilter(state=(State.DLQ,), discarded=False, until=until))
    if account.erased_waiting:
        scopes.append(
            DeliveryFilter(state=tuple(sorted(WAITING)), account=Place.ERASED, until=until)
        )
    if not with_apart:
        scopes = [_narrow_to_own(scope, report.incident) for scope in scopes]
    reason = f"given up in incident {id_}"
    drafts = [
        bulk.draft_discard(ctx, replace(scope, sub=(sub.id,)), reason=reason) for scope in scopes
    ]
    discards = [bulk.start_own_draft(ctx, draft) for draft in drafts if draft.eligible]
    if periods := _periods_to_fetch(account):
        with ctx.audited_transaction("subscription.give_up", sub.id) as (conn, actor):
            accounts.give_up_passed_by(conn, sub.id, periods, actor=actor)
    return DiscardedMissingEvents(discards, account.to_fetch)


def _narrow_to_own(scope: DeliveryFilter, incident: Incident) -> DeliveryFilter:
    return replace(scope, incident=incident.id, part="own")


def _read_report_to_act_on(
    ctx: OperationContext, id_: UUID, shown: Shown | None, *, with_apart: bool
) -> tuple[IncidentReport, datetime | None]:
    """Return the report, and the time up to which it has counted if a number is confirmed."""
    until = shown and (shown.until or read_database_time(ctx.conn))
    report = read_incident_report(ctx, id_, until=until, is_thorough=True)
    if report.subscription.removed_at:
        raise ConflictError("The endpoint was removed, so there is nowhere to send its events.")
    return replace(report, account=report.account.with_apart) if with_apart else report, until


def _require_token_scopes(ctx: OperationContext, needed: Sequence[str]) -> None:
    scopes = ctx.caller.scopes
    if scopes is None:
        return
    if lacking := [name for name in needed if name not in scopes]:
        raise ForbiddenError(f"For this, the token needs the scope {' and '.join(lacking)} too.")


def _periods_to_fetch(account: Account) -> list[OffPeriod]:
    return [each for each in account.off_periods if each.is_open]


def _draft_backfill(ctx: OperationContext, sub: UUID, period: OffPeriod, reason: str) -> Replay:
    until = max(period.since, period.until - _MICROSECOND)  # a backfill includes its end
    return bulk.draft_backfill(
        ctx, sub, period.since, until, types_while_off=period.event_types, reason=reason
    )

"""Listing incidents, reading one, and resending the events that its endpoint missed."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import Final, NamedTuple
from uuid import UUID

from fencepost.deliveries import explanation
from fencepost.deliveries.filters import AuditLogFilter, DeliveryFilter, KeysetPosition, Page
from fencepost.deliveries.merging import merge_node_pages
from fencepost.errors import ConflictError, ForbiddenError
from fencepost.health.incidents import Incident
from fencepost.health.story import EDIT_LOOKBACK_PERIOD, IncidentReport
from fencepost.models import AuditEntry, Replay
from fencepost.operations import bulk
from fencepost.operations.audit import list_audit_entries
from fencepost.operations.context import OperationContext
from fencepost.operations.mail import list_mail_about_incident
from fencepost.store.configuration.subscriptions import get_subscription, resume_subscription
from fencepost.store.configuration.tenants import get_tenant
from fencepost.store.health import incidents
from fencepost.store.health.incidents import IncidentFilter
from fencepost.store.sending.bulk import get_actions, start_replay

_MAX_PRE_INCIDENT_AUDIT_ENTRIES: Final = 10
_MAX_AUDIT_ENTRIES_DURING: Final = 50
_UNREPLAYABLE_REASONS: Final = ("erased", "removed")


class MissingEventsReplayResult(NamedTuple):
    """The result of ``send_missing_events``. ``replay`` is None if nothing needed replaying."""

    replay: Replay | None
    was_resumed: bool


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
    pages = ctx.run_on_each_node(
        lambda conn: incidents.list_incidents(conn, scope, limit=limit, after=after, before=before),
        ctx.nodes_to_query(scope.tenant),
    )
    return merge_node_pages(
        pages, lambda row: KeysetPosition(row.id), limit=limit, is_backwards=bool(before)
    )


def read_incident_report(ctx: OperationContext, id_: UUID) -> IncidentReport:
    """Switch to an incident's node, and read the incident's report. Raises NotFoundError."""
    ctx.switch_to_node(ctx.find_node_where(lambda conn: incidents.get_incident(conn, id_)))
    incident = incidents.get_incident(ctx.conn, id_)
    actions = _read_audit_entries(ctx, incident)
    conn = ctx.conn
    tenant = incident.tenant
    return IncidentReport(
        incident=incident,
        subscription=get_subscription(conn, incident.subscription_id, with_removed=True),
        account=incidents.count_affected_deliveries(conn, id_),
        steps=incidents.read_incident_history(conn, id_),
        first_failure=incidents.read_failed_attempt(
            conn, incident.first_failure_id, incident.first_failure_seq
        ),
        last_failure=incidents.read_failed_attempt(
            conn, incident.last_failure_id, incident.last_failure_seq
        ),
        actions=actions,
        mail=list_mail_about_incident(ctx, id_, tenant, incident.began_at),
        replays=get_actions(conn, Replay, incidents.list_related_bulk_replay_ids(conn, incident)),
        is_tenant_paused=tenant is not None and bool(get_tenant(conn, tenant).paused_reason),
    )


def _read_audit_entries(ctx: OperationContext, incident: Incident) -> Sequence[AuditEntry]:
    """Return the subscription's latest audit entries from before and during the incident."""
    base_filter = AuditLogFilter(target=str(incident.subscription_id), outcome="done")
    before = replace(
        base_filter, since=incident.began_at - EDIT_LOOKBACK_PERIOD, until=incident.began_at
    )
    during = replace(base_filter, since=incident.began_at, until=incident.recovered_at)
    entries = [
        *list_audit_entries(ctx, before, limit=_MAX_PRE_INCIDENT_AUDIT_ENTRIES).rows,
        *list_audit_entries(ctx, during, limit=_MAX_AUDIT_ENTRIES_DURING).rows,
    ]
    return [each.row for each in entries]


def send_missing_events(ctx: OperationContext, id_: UUID) -> MissingEventsReplayResult:
    """Resume the subscription, and replay the incident's dead letters and waiting retries.

    Calling it again while that replay runs changes nothing.

    Raises:
        ConflictError: the subscription was removed, or none of the missing events can be sent.
    """
    report = read_incident_report(ctx, id_)
    needed_scopes = ["replays", "subscriptions"] if report.is_subscription_paused else ["replays"]
    _require_token_scopes(ctx, needed_scopes)
    sub = report.subscription
    if sub.removed_at:
        raise ConflictError("The endpoint was removed, so there is nowhere to send its events.")
    if report.is_subscription_paused:
        with ctx.audited_transaction("subscription.resume", sub.id) as (conn, actor):
            resume_subscription(conn, sub.id, actor=actor)
    replay = _start_or_reuse_replay(ctx, report) if report.account.waiting_or_dead else None
    return MissingEventsReplayResult(replay, was_resumed=report.is_subscription_paused)


def _require_token_scopes(ctx: OperationContext, needed: Sequence[str]) -> None:
    scopes = ctx.caller.scopes
    if scopes is None:
        return
    if lacking := [name for name in needed if name not in scopes]:
        raise ForbiddenError(f"For this, the token needs the scope {' and '.join(lacking)} too.")


def _start_or_reuse_replay(ctx: OperationContext, report: IncidentReport) -> Replay | None:
    incident = report.incident
    reason = f"missing from incident {incident.id}"
    for earlier in report.replays:
        if earlier.reason == reason and earlier.state == "RUNNING":
            return bulk.get_merged_action(ctx, Replay, earlier.id)
        if earlier.reason == reason and earlier.state == "PAUSED":
            bulk.change_action_state(ctx, Replay, earlier.id, "cancel")
    # Select the deliveries by time range, because 0.4.0 workers lack the list filter `incident`.
    until = incident.recovered_at and incident.recovered_at + timedelta(microseconds=1)
    scope = DeliveryFilter(sub=(incident.subscription_id,), until=until)
    draft = bulk.draft_replay(ctx, scope, failed_since=incident.began_at, reason=reason)
    if draft.eligible:
        begin = partial(start_replay, replay_id=draft.id)
        return bulk.start_drafted_action(ctx, Replay, draft.id, begin, asked={"reason": reason})
    unsendable = {
        why: count for why, count in draft.not_eligible.items() if why in _UNREPLAYABLE_REASONS
    }
    if unsendable and not report.account.waiting:
        raise ConflictError(
            f"Nothing can be sent again: {explanation.summarize_skip_reasons(unsendable)}."
        )
    return None

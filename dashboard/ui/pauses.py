"""Says who has stopped a subscription and why, as far as the reader may know."""

from dataclasses import replace
from datetime import datetime

from flask import g

from fencepost import operations as ops
from fencepost.dashboard.context import ctx
from fencepost.dashboard.runtime import is_portal_request, process_services
from fencepost.dashboard.ui.presentation import localize_timestamps
from fencepost.deliveries.filters import AuditLogFilter
from fencepost.models import Subscription
from fencepost.subscriptions.states import ChangeCause


def describe_stop(sub: Subscription, since: datetime | None) -> str:
    """Return the words that follow "Paused 5 min ago" or "Turned off 5 min ago". May be empty."""
    if sub.state == "active":
        return ""
    cause = ChangeCause(sub.stop_cause or ChangeCause.OPERATOR)
    if cause.is_automatic:
        sub = replace(sub, paused_reason=localize_timestamps(str(sub.paused_reason)))
    if sub.state == "off":
        is_hidden = g.actor.tenant and not (cause.is_automatic or cause is ChangeCause.CUSTOMER)
        return "" if is_hidden else f"({str(sub.paused_reason).removeprefix('turned off ')})"
    actor = _find_pausing_actor(sub, since)
    if is_portal_request():
        return _describe_pause_for_customer(sub, cause, actor)
    return f"by {actor or ('the sender' if g.actor.tenant else 'a worker')}: {sub.paused_reason}"


def _describe_pause_for_customer(sub: Subscription, cause: ChangeCause, actor: str | None) -> str:
    if cause.is_automatic:
        advice = "Contact support to resume it" if sub.managed else "Fix your server, then resume"
        return f"automatically: {sub.paused_reason}. {advice}"
    if actor is None or cause is not ChangeCause.CUSTOMER:
        return f"by {process_services().settings.portal_name or 'us'}. Contact support to learn why"
    is_default_reason = sub.paused_reason == f"paused by {actor}"
    return "by you" if is_default_reason else f"by you: {sub.paused_reason}"


def _find_pausing_actor(sub: Subscription, since: datetime | None) -> str | None:
    """Return who paused the subscription, from the audit log. A tenant sees only its own pauses."""
    pauses = AuditLogFilter(
        action="subscription.pause", target=str(sub.id), outcome="done", since=since
    )
    entries = ops.audit.list_audit_entries(ctx, pauses, limit=1).rows
    return entries[0].actor if entries else None

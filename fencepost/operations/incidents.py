"""Listing incidents, reading one, and resending the events that its endpoint missed."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import Final, NamedTuple
from uuid import UUID

from fencepost.deliveries import explanation
from fencepost.deliveries.filters import ActionFilter, DeliveryFilter, Page, Position
from fencepost.deliveries.merging import merge_pages
from fencepost.errors import ConflictError, ForbiddenError
from fencepost.health.incidents import Incident
from fencepost.health.story import EDITS_BEFORE, Story
from fencepost.models import Action, Replay
from fencepost.operations import bulk
from fencepost.operations.audit import list_logged
from fencepost.operations.context import Context
from fencepost.store.configuration.subscriptions import get_subscription, resume_subscription
from fencepost.store.configuration.tenants import get_tenant
from fencepost.store.health import incidents, mail
from fencepost.store.health.incidents import IncidentFilter
from fencepost.store.sending.bulk import get_many, start_replay

_ACTIONS_BEFORE: Final = 10
_ACTIONS_SINCE: Final = 50
_UNSENDABLE: Final = ("erased", "removed")


class Sent(NamedTuple):
    """The result of ``send_missing``. ``replay`` is None if nothing needed replaying."""

    replay: Replay | None
    was_resumed: bool


def list_page(
    ctx: Context,
    scope: IncidentFilter,
    *,
    limit: int,
    after: Position | None = None,
    before: Position | None = None,
) -> Page[Incident]:
    """Return a page of incidents, newest first. A tenant-bound caller sees only its incidents."""
    scope = replace(scope, tenant=ctx.caller.own_tenant(scope.tenant))
    pages = ctx.each(
        lambda conn: incidents.list_incidents(conn, scope, limit=limit, after=after, before=before),
        ctx.nodes(scope.tenant),
    )
    return merge_pages(pages, lambda row: Position(row.id), limit=limit, is_backwards=bool(before))


def read_story(ctx: Context, id_: UUID) -> Story:
    """Read an incident, and make its node the current one. Raises NotFoundError."""
    ctx.use(ctx.locate(lambda conn: incidents.get_incident(conn, id_)))
    incident = incidents.get_incident(ctx.conn, id_)
    actions = _read_actions(ctx, incident)
    conn = ctx.conn
    tenant = incident.tenant
    return Story(
        incident=incident,
        subscription=get_subscription(conn, incident.subscription_id, with_removed=True),
        account=incidents.read_account(conn, id_),
        steps=incidents.read_steps(conn, id_),
        first_failure=incidents.read_failure(
            conn, incident.first_failure_id, incident.first_failure_seq
        ),
        last_failure=incidents.read_failure(
            conn, incident.last_failure_id, incident.last_failure_seq
        ),
        actions=actions,
        mail=mail.list_about(conn, id_, tenant, incident.began_at),
        replays=get_many(conn, Replay, incidents.list_replays(conn, incident)),
        is_tenant_paused=tenant is not None and bool(get_tenant(conn, tenant).paused_reason),
    )


def _read_actions(ctx: Context, incident: Incident) -> Sequence[Action]:
    """Return the subscription's latest audit entries from before and during the incident."""
    done = ActionFilter(target=str(incident.subscription_id), outcome="done")
    before = replace(done, since=incident.began_at - EDITS_BEFORE, until=incident.began_at)
    since = replace(done, since=incident.began_at, until=incident.recovered_at)
    found = [
        *list_logged(ctx, before, limit=_ACTIONS_BEFORE).rows,
        *list_logged(ctx, since, limit=_ACTIONS_SINCE).rows,
    ]
    return [each.row for each in found]


def send_missing(ctx: Context, id_: UUID) -> Sent:
    """Resume the subscription, and replay the incident's dead letters and waiting retries.

    Calling it again while that replay runs changes nothing.

    Raises:
        ConflictError: the subscription was removed, or none of what is missing can be sent.
    """
    story = read_story(ctx, id_)
    _check_scopes(ctx, ["replays", "subscriptions"] if story.is_paused else ["replays"])
    sub = story.subscription
    if sub.removed_at:
        raise ConflictError("The endpoint was removed, so there is nowhere to send its events.")
    if story.is_paused:
        with ctx.acting("subscription.resume", sub.id) as (conn, actor):
            resume_subscription(conn, sub.id, actor=actor)
    replay = _replay(ctx, story) if story.account.missing else None
    return Sent(replay, was_resumed=story.is_paused)


def _check_scopes(ctx: Context, needed: Sequence[str]) -> None:
    scopes = ctx.caller.scopes
    if scopes is not None and (lacking := [name for name in needed if name not in scopes]):
        raise ForbiddenError(f"For this, the token needs the scope {' and '.join(lacking)} too.")


def _replay(ctx: Context, story: Story) -> Replay | None:
    incident = story.incident
    reason = f"missing from incident {incident.id}"
    for earlier in story.replays:
        if earlier.reason == reason and earlier.state == "RUNNING":
            return bulk.find(ctx, Replay, earlier.id)
        if earlier.reason == reason and earlier.state == "PAUSED":
            bulk.move(ctx, Replay, earlier.id, "cancel")
    # Select by time range, because 0.4.0 workers do not know the list filter `incident`.
    until = incident.recovered_at and incident.recovered_at + timedelta(microseconds=1)
    scope = DeliveryFilter(sub=(incident.subscription_id,), until=until)
    draft = bulk.draft_replay(ctx, scope, failed_since=incident.began_at, reason=reason)
    if draft.eligible:
        begin = partial(start_replay, replay_id=draft.id)
        return bulk.start(ctx, Replay, draft.id, begin, asked={"reason": reason})
    unsendable = {why: count for why, count in draft.not_eligible.items() if why in _UNSENDABLE}
    if unsendable and not story.account.waiting:
        raise ConflictError(f"Nothing can be sent again: {explanation.in_words(unsendable)}.")
    return None

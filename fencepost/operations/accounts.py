"""What endpoints lack on all nodes, and the check that a button does no more than it showed."""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Final, NamedTuple
from uuid import UUID

from psycopg import Connection

from fencepost.errors import ConflictError
from fencepost.health.account import MAX_COUNTED, Account
from fencepost.health.account_summaries import Breakdown, Lack
from fencepost.health.incidents import Incident
from fencepost.models import Subscription
from fencepost.operations.bulk import SLOW_DRAFT_STATEMENT_TIMEOUT
from fencepost.operations.context import OperationContext
from fencepost.store.each_node import earliest_time
from fencepost.store.health import account_summaries, accounts

_EVENTS_SEARCHED_THOROUGHLY: Final = 400_000


class Shown(NamedTuple):
    """What a person saw before they confirmed an action.

    Attributes:
        number: the events that it would act on.
        until: it counted only those from before this time, and said so. A page that asks again
            sets it, or steady traffic would make it ask for ever.
    """

    number: int
    until: datetime | None = None


class MoreThanShownError(ConflictError):
    """An action would do more than its caller has confirmed, so nothing was done."""


def require_no_more_than_shown(shown: Shown | None, count: int, account: Account) -> None:
    """Raise MoreThanShownError if a count has grown, or is only a lower bound that nobody saw."""
    if shown is None:
        return
    is_confirmed = count <= shown.number
    if account.is_lower_bound:
        is_confirmed = bool(shown.until) or (is_confirmed and count > MAX_COUNTED)
    if not is_confirmed:
        advice = "leave out the count" if account.is_lower_bound else "confirm the new number"
        raise MoreThanShownError(
            f"This would act on {account.in_words(count)}, and you confirmed {shown.number:,}."
            f" Nothing was changed; {advice}."
        )


def read_account(
    ctx: OperationContext,
    incident: Incident,
    sub: Subscription,
    until: datetime | None = None,
    *,
    is_thorough: bool = False,
) -> Account:
    """Return the account of an incident on the current node. It covers the other nodes too.

    Before an action it ``is_thorough``: it searches longer for what passed the endpoint by.
    """
    nodes = ctx.nodes_to_query(sub.tenant)

    def on_each_node[T](work: Callable[[Connection[Any]], T]) -> Sequence[T]:
        return _run_patiently(ctx, work, sub.tenant)

    account = accounts.read_account(
        ctx.conn,
        incident,
        keep=timedelta(days=ctx.settings.retention_days),
        until=until,
        removed_at=sub.removed_at,
        searched=_EVENTS_SEARCHED_THOROUGHLY if is_thorough else MAX_COUNTED + 1,
        on_each_node=on_each_node,
    )
    return replace(
        account, nodes_away=sum(each.name in ctx.unreachable_node_names for each in nodes)
    )


def _run_patiently[T](
    ctx: OperationContext, work: Callable[[Connection[Any]], T], tenant: str | None
) -> Sequence[T]:
    """Run work on a tenant's nodes, allowing for large accounts whose rows are not in memory."""
    return ctx.transact_on_each_node(
        work, ctx.nodes_to_query(tenant), timeout=SLOW_DRAFT_STATEMENT_TIMEOUT
    )


def read_breakdown(ctx: OperationContext, incident: Incident, sub: Subscription) -> Breakdown:
    """Count the deliveries of an incident's account by place, type and last outcome."""
    read = partial(account_summaries.read_tallies, incident=incident, removed_at=sub.removed_at)
    parts = _run_patiently(ctx, read, sub.tenant)
    is_cut = any(len(part) == account_summaries.MAX_TALLIES for part in parts)
    return Breakdown([tally for part in parts for tally in part], is_cut)


def count_lacks(
    ctx: OperationContext, incidents: Sequence[Incident], tenant: str | None
) -> Mapping[UUID, Lack]:
    """Count what the unsettled ones of a list's incidents lack, up to a low limit for each."""
    unsettled = [each for each in incidents if not each.settled_at]
    if not unsettled:
        return {}
    found = _run_patiently(ctx, partial(account_summaries.count_lacks, incidents=unsettled), tenant)
    lacks = {}
    for incident in unsettled:
        parts = [counts[incident.id] for counts, _ in found]
        if since := earliest_time(starts.get(incident.id) for _, starts in found):
            sub = incident.subscription_id
            count = partial(account_summaries.count_to_fetch, sub=sub, since=since)
            parts += _run_patiently(ctx, count, tenant)
        away = ctx.unreachable_node_names
        is_away = away and any(each.name in away for each in ctx.nodes_to_query(incident.tenant))
        lacks[incident.id] = Lack(
            missing=sum(each.missing for each in parts),
            erased=sum(each.erased for each in parts),
            apart=sum(each.apart for each in parts),
            is_cut=bool(is_away) or any(each.is_cut for each in parts),
        )
    return lacks


def count_lacking_deliveries(
    ctx: OperationContext,
    subs: Collection[UUID],
    tenant: str | None,
    *,
    until: datetime | None = None,
    maximum: int = MAX_COUNTED,
) -> Mapping[UUID, Account]:
    """Count the deliveries that each of a tenant's subscriptions lacks."""
    parts = ctx.run_on_each_node(
        lambda conn: accounts.count_lacking_deliveries(conn, subs, until=until, maximum=maximum),
        ctx.nodes_to_query(tenant),
    )
    return {id_: sum((part[id_] for part in parts), Account()) for id_ in subs}


def count_paused(
    ctx: OperationContext, subs: Collection[UUID], tenant: str | None, until: datetime | None
) -> Account:
    """Return what a tenant's subscriptions lack together. A resume sends what is ``paused``."""
    ask = partial(accounts.is_fan_out_behind, tenant=tenant)
    is_behind = any(ctx.run_on_each_node(ask, ctx.nodes_to_query(tenant)))
    counts = count_lacking_deliveries(ctx, subs, tenant, until=until)
    return sum(counts.values(), Account(is_fan_out_behind=is_behind))

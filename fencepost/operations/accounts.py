"""What endpoints lack on all nodes, and the check that a button does no more than it showed."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial
from typing import NamedTuple
from uuid import UUID

from fencepost.errors import ConflictError
from fencepost.health.account import MAX_COUNTED, Account
from fencepost.health.incidents import Incident
from fencepost.models import Subscription
from fencepost.operations.context import OperationContext
from fencepost.store.health import accounts
from fencepost.text import format_count_with_noun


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
    """Raise MoreThanShownError if a count has grown. One that was only a lower bound may."""
    if shown and count > shown.number and not (shown.until and account.is_lower_bound):
        raise MoreThanShownError(
            f"This would act on {format_count_with_noun(count, 'event')}, not on {shown.number:,}."
            " Nothing was changed; confirm the new number."
        )


def read_account(
    ctx: OperationContext, incident: Incident, sub: Subscription, until: datetime | None = None
) -> Account:
    """Return the account of an incident on the current node. It covers the other nodes too."""
    nodes = ctx.nodes_to_query(sub.tenant)
    account = accounts.read_account(
        ctx.conn,
        incident,
        keep=timedelta(days=ctx.settings.retention_days),
        until=until,
        removed_at=sub.removed_at,
        on_each_node=partial(ctx.run_on_each_node, among=nodes),
    )
    return replace(
        account, nodes_away=sum(each.name in ctx.unreachable_node_names for each in nodes)
    )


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

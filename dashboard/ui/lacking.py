"""What endpoints lack besides that which a replay has counted."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from flask import g

from fencepost import operations as ops
from fencepost.dashboard.context import ctx
from fencepost.dashboard.ui.counts import FilterMatchCount, count_matching_deliveries
from fencepost.dashboard.ui.replay_choice import ANY_TIME
from fencepost.dashboard.ui.statuses import BACKLOG_PARTS, BacklogPart, list_backlog_parts
from fencepost.deliveries.filters import DeliveryFilter, parse_ids
from fencepost.deliveries.places import Place
from fencepost.deliveries.states import State
from fencepost.models import MAX_ROWS_COUNTED, Replay
from fencepost.store.sending import bulk
from fencepost.store.statistics import backlog


@dataclass(frozen=True, slots=True)
class Lacking:
    """The undelivered events of a replay's subscriptions or tenant, from any time."""

    params: Mapping[str, list[str]]  # the filter of those subscriptions or that tenant
    following: Sequence[tuple[BacklogPart, int]]  # what is sent without a replay
    cap: int  # where the counts of ``following`` stop
    in_outbox: int
    other_dead: int  # dead letters that the replay's period or filter leaves out
    discarded: FilterMatchCount
    erased: FilterMatchCount  # those that were discarded because their payloads are gone
    has_period: bool  # events from other times that were not sent are not counted

    @property
    def following_count(self) -> int:
        """How many events are sent without a replay."""
        return self.in_outbox + sum(count for _, count in self.following)


def read_lacking(dead: Replay) -> Lacking:
    """Account for what the draft of the dead letters does not cover."""
    subs = parse_ids("sub", dead.filter.get("sub", ()))
    tenants = tuple(dead.filter.get("tenant", ()))
    scope = DeliveryFilter(sub=subs, tenant=tenants if len(tenants) == 1 else ())
    tenant = next(iter(scope.tenant), g.actor.tenant)
    counts: Sequence[backlog.BacklogCounts | backlog.SubscriptionBacklog]
    if len(subs) > 1:
        rows = backlog.read_subscription_backlogs(ctx.conn, subs, tenant=g.actor.tenant).values()
        cap = next((row.cap for row in rows if row.largest > row.cap), MAX_ROWS_COUNTED)
        in_outbox, counts = 0, list(rows)
    else:
        whole = backlog.read_backlog(ctx.conn, next(iter(subs), None), tenant=tenant)
        cap, in_outbox, counts = MAX_ROWS_COUNTED, whole.in_outbox, [whole]
    sizes = Counter[str]()
    for each in counts:
        sizes.update({part.name: count for part, count in list_backlog_parts(each)})
    since = bulk.read_time_in_stored_filter(dead.filter, bulk.FAILED_SINCE_FILTER_KEY)
    return Lacking(
        params=scope.to_params(),
        following=[(part, sizes[part.name]) for part in BACKLOG_PARTS if sizes[part.name]],
        cap=cap,
        in_outbox=in_outbox,
        other_dead=max(0, sum(each.dead for each in counts) - dead.matched),
        discarded=_count_discarded(scope, Place.DISCARDED),
        erased=_count_discarded(scope, Place.ERASED),
        has_period=since not in {None, ANY_TIME} or bool({"from", "to"} & dead.filter.keys()),
    )


def _count_discarded(scope: DeliveryFilter, place: Place) -> FilterMatchCount:
    scope = replace(scope, state=(State.DLQ,), discarded=True, account=place)
    return count_matching_deliveries(ops.deliveries.fill_derived_filter_fields(ctx, scope))

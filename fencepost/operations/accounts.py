"""What endpoints lack, and the check that a button does no more than it showed."""

from collections.abc import Collection, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Final, NamedTuple
from uuid import UUID

from fencepost.errors import ConflictError
from fencepost.health.account import MAX_COUNTED, Account
from fencepost.health.account_summaries import Breakdown, Lack
from fencepost.health.incidents import Incident
from fencepost.models import Subscription
from fencepost.operations.bulk import SLOW_DRAFT_STATEMENT_TIMEOUT
from fencepost.operations.context import OperationContext
from fencepost.store.health import account_summaries, accounts

_EVENTS_SEARCHED_THOROUGHLY: Final = 400_000
# Long enough for a large account whose rows are not in memory.
_STATEMENT_TIMEOUT: Final = SLOW_DRAFT_STATEMENT_TIMEOUT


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
    """Return the account of an incident.

    Before an action it ``is_thorough``: it searches longer for what passed the endpoint by.
    """
    with ctx.transaction(timeout=_STATEMENT_TIMEOUT) as conn:
        return accounts.read_account(
            conn,
            incident,
            keep=timedelta(days=ctx.settings.retention_days),
            until=until,
            removed_at=sub.removed_at,
            searched=_EVENTS_SEARCHED_THOROUGHLY if is_thorough else MAX_COUNTED + 1,
        )


def read_breakdown(ctx: OperationContext, incident: Incident, sub: Subscription) -> Breakdown:
    """Count the deliveries of an incident's account by place, type and last outcome."""
    with ctx.transaction(timeout=_STATEMENT_TIMEOUT) as conn:
        tallies = account_summaries.read_tallies(conn, incident, removed_at=sub.removed_at)
    return Breakdown(tallies, len(tallies) == account_summaries.MAX_TALLIES)


def count_lacks(ctx: OperationContext, incidents: Sequence[Incident]) -> Mapping[UUID, Lack]:
    """Count what the unsettled ones of a list's incidents lack."""
    unsettled = [each for each in incidents if not each.settled_at]
    if not unsettled:
        return {}
    with ctx.transaction(timeout=_STATEMENT_TIMEOUT) as conn:
        return account_summaries.count_lacks(conn, unsettled)


def count_lacking_deliveries(
    ctx: OperationContext,
    subs: Collection[UUID],
    *,
    until: datetime | None = None,
    maximum: int = MAX_COUNTED,
) -> Mapping[UUID, Account]:
    """Count the deliveries that each of these subscriptions lacks."""
    return accounts.count_lacking_deliveries(ctx.conn, subs, until=until, maximum=maximum)


def count_paused(
    ctx: OperationContext, subs: Collection[UUID], tenant: str | None, until: datetime | None
) -> Account:
    """Return what a tenant's subscriptions lack together. A resume sends what is ``paused``."""
    is_behind = accounts.is_fan_out_behind(ctx.conn, tenant=tenant)
    counts = accounts.count_lacking_deliveries(ctx.conn, subs, until=until)
    return sum(counts.values(), Account(is_fan_out_behind=is_behind))

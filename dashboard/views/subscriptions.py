"""``/subscriptions``: the list with its figures, and the page of one of them."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial
from types import MappingProxyType
from typing import Any, Final
from uuid import UUID

from flask import Blueprint, Response, g, request, url_for
from sqlalchemy import func, select

from fencepost.dashboard import actions
from fencepost.dashboard.auth import requires
from fencepost.dashboard.charts.figures import DEFINITIONS, ENOUGH, SEGMENTS, Charts
from fencepost.dashboard.database import connection
from fencepost.dashboard.htmx import render_list, render_region, shared
from fencepost.dashboard.models import Subscription as SubscriptionRow
from fencepost.dashboard.models import db
from fencepost.dashboard.names import read_id
from fencepost.dashboard.periods import Period, one_of, read_period
from fencepost.dashboard.presentation import minute
from fencepost.dashboard.revealing import read_complaint, whole_url
from fencepost.dashboard.runtime import runtime
from fencepost.deliveries.filters import ActionFilter, Cursors, DeliveryFilter
from fencepost.deliveries.models import Subscription
from fencepost.deliveries.retry import PRESETS, RetryPolicy
from fencepost.stats.figures import MEASURES, TOTAL, Figures, Percentiles
from fencepost.store import deliveries, subscriptions
from fencepost.store.audit import list_actions
from fencepost.store.backlog import (
    ANSWERED,
    Failure,
    StandingOfOne,
    count_answers,
    read_failing,
    read_groups,
    read_last_failures,
    read_standing,
    read_standing_of_each,
)
from fencepost.store.figures import read_figures_of_each, read_pulse
from fencepost.store.subscriptions import has_old_secrets
from fencepost.subscriptions import signing

blueprint = Blueprint("subscriptions", __name__)

_SCOPE: Final = "subscriptions"
_SHOW: Final = "subscriptions/show.html"
_ROWS: Final = 100
"""Of the table, where it is sorted by a figure: who is beyond them does well."""


@blueprint.get("/subscriptions")
@requires("viewer")
def index() -> Response:
    """List subscriptions with their figures: some sorted by one of them, or all by their age."""
    found = _list()
    return render_list(
        "subscriptions/list.html", url=found["here"], table=found.pop("read_table")(), **found
    )


@blueprint.get("/_f/subscriptions")
@requires("viewer")
@shared
def list_region() -> Response:
    """Refresh their figures."""
    found = _list()
    table = found.pop("read_table")()
    version = (table, found["here"], str(g.actor.role))
    return render_region("subscriptions/list.html", "rows", version=version, table=table, **found)


@blueprint.get("/subscriptions/<subscription_id>")
@requires("viewer")
def show(subscription_id: str) -> Response:
    """Show one subscription."""
    frame = _frame(subscription_id)
    id_, period = frame["id"], frame["period"]
    found = frame | read_state(id_) | read_lists(id_, period)
    return render_list(_SHOW, url=frame["link"](), charts=Charts(period), **found)


@blueprint.get("/_f/subscriptions/<subscription_id>/state")
@requires("viewer")
@shared
def state_region(subscription_id: str) -> Response:
    """Refresh what it is, and how it stands."""
    frame = _frame(subscription_id)
    found = read_state(frame["id"])
    version = (found, frame["period"].params(), str(g.actor.role))
    return render_region(_SHOW, "state", version=version, **frame | found)


@blueprint.get("/_f/subscriptions/<subscription_id>/charts")
@requires("viewer")
@shared
def charts_region(subscription_id: str) -> Response:
    """Refresh its charts."""
    frame = _frame(subscription_id)
    id_, period = frame["id"], frame["period"]
    found = subscriptions.get_subscription(connection(), id_, with_removed=True)
    pulse = read_pulse(connection(), period.drawn, id_)
    version = (pulse, minute(g.now), period.params())
    return render_region(
        _SHOW, "charts", version=version, subscription=found, charts=Charts(period), **frame
    )


@blueprint.get("/_f/subscriptions/<subscription_id>/lists")
@requires("viewer")
@shared
def lists_region(subscription_id: str) -> Response:
    """Refresh its answers, its dead letters and its newest deliveries."""
    frame = _frame(subscription_id)
    found = read_lists(frame["id"], frame["period"])
    newest = [(row.id, row.seq) for row in found["rows"]]
    version = (found["answers"], found["groups"], newest, frame["period"].params())
    return render_region(_SHOW, "lists", version=version, **frame | found)


def _frame(subscription_id: str) -> dict[str, Any]:
    """Read the address: which subscription, and which stretch of time."""
    id_ = read_id(subscription_id, "subscription")
    period = read_period(id_)

    def link(**other: str | None) -> str:
        return url_for(".show", subscription_id=id_, **period.params(**{"sub": None, **other}))

    return {
        "id": id_, "period": period, "link": link, "defined": DEFINITIONS,
        "segments": SEGMENTS, "enough": ENOUGH,
    }  # fmt: skip


def _list() -> dict[str, Any]:
    """Read what is asked for, and how to read the table."""
    period = read_period()
    sort = one_of("sort", (*SORTS, NEWEST))
    state = one_of("state", ("", *STATES)) or None

    def link(**other: str | None) -> str:
        shown = {"seg": None, "state": state, "sort": None if sort == "failing" else sort, **other}
        return url_for(".index", **period.params(**shown))

    found: dict[str, Any] = {
        "period": period, "link": link, "sort": sort, "state": state, "here": link(),
        "defined": DEFINITIONS, "enough": ENOUGH, "prev": None, "next": None,
    }  # fmt: skip
    if sort != NEWEST:
        read = partial(read_table, period, sort=sort, state=state, limit=_ROWS)
        return found | {"read_table": read}
    cursors = Cursors(runtime().secret)
    after, before = request.args.get("after") or None, request.args.get("before") or None
    page = subscriptions.list_subscriptions(
        connection(),
        after=cursors.read(after, scope=_SCOPE, field="after"),
        before=cursors.read(before, scope=_SCOPE, field="before"),
    )
    return found | {
        "read_table": partial(read_rows, [row.id for row in page.rows], period),
        "here": link(after=after, before=before),
        "next": link(after=cursors.write(page.next, scope=_SCOPE)) if page.next else None,
        "prev": link(before=cursors.write(page.prev, scope=_SCOPE)) if page.prev else None,
    }


# The table of subscriptions: how each does, in the order that is asked for.

STATES: Final = ("failing", "paused")
NEWEST: Final = "newest"
"""The one order in which all of them can be paged through."""
_MOST_SORTED: Final = 1_000
"""Sorting by a figure reads that of every subscription; beyond so many, of the first by name."""


@dataclass(frozen=True, slots=True)
class Row:
    """One subscription.

    Attributes:
        per_minute: what was delivered.
        total: how long its deliveries took as a whole; None when none ended.
        failure: the last one that is known.
    """

    id: UUID
    name: str
    endpoint_masked: str
    state: str
    is_failing: bool
    figures: Figures
    per_minute: float
    total: Percentiles | None
    standing: StandingOfOne
    failure: Failure | None


@dataclass(frozen=True, slots=True)
class Table:
    """Some subscriptions.

    Attributes:
        rows: in order.
        total: how many there are of the state that was asked for.
        sort: how they are sorted.
    """

    rows: Sequence[Row]
    total: int
    sort: str

    @property
    def is_cut(self) -> bool:
        """Whether there are more."""
        return len(self.rows) < self.total


def read_table(
    period: Period,
    *,
    sort: str = "failing",
    state: str | None = None,
    limit: int,
    failing: Sequence[UUID] | None = None,
) -> Table:
    """Read the table.

    Args:
        period: of the figures; with its ``sub`` that one alone.
        sort: a name in ``SORTS``.
        state: one of ``STATES``; None: all.
        limit: how many rows.
        failing: those that fail, where that is known already.
    """
    if failing is None:
        failing = read_failing(connection())
    wanted, total = _find(period.sub, state, failing)
    ids = SORTS[sort](wanted, failing, period)[:limit]
    return Table(_read_rows(ids, set(failing), period), total, sort)


def read_rows(ids: Sequence[UUID], period: Period) -> Table:
    """Read the rows of these subscriptions, in this order."""
    rows = _read_rows(ids, set(read_failing(connection())), period)
    return Table(rows, len(ids), NEWEST)


def _find(
    sub: UUID | None, state: str | None, failing: Sequence[UUID]
) -> tuple[Sequence[UUID], int]:
    query = select(SubscriptionRow.id).where(SubscriptionRow.removed_at.is_(None))
    if sub is not None:
        query = query.where(SubscriptionRow.id == sub)
    if state == "paused":
        query = query.where(SubscriptionRow.state == "paused")
    elif state == "failing":
        query = query.where(SubscriptionRow.id.in_(failing))
    total = db.session.scalar(select(func.count()).select_from(query.subquery())) or 0
    named = query.order_by(SubscriptionRow.name, SubscriptionRow.id).limit(_MOST_SORTED)
    return db.session.scalars(named).all(), total


def _by_failing(ids: Sequence[UUID], failing: Sequence[UUID], _: Period) -> Sequence[UUID]:
    known = set(ids)
    first = [each for each in failing if each in known]
    return [*first, *(each for each in ids if each not in set(first))]


def _by_name(ids: Sequence[UUID], _: Sequence[UUID], __: Period) -> Sequence[UUID]:
    return ids


def _by_retry_rate(ids: Sequence[UUID], _: Sequence[UUID], period: Period) -> Sequence[UUID]:
    found = read_figures_of_each(connection(), period.window, ids, of=())
    return _highest_first(ids, {each: figures.retry_rate for each, figures in found.items()})


def _by_p95(ids: Sequence[UUID], _: Sequence[UUID], period: Period) -> Sequence[UUID]:
    found = read_figures_of_each(connection(), period.window, ids, of=MEASURES[TOTAL])
    totals = {each: figures.percentiles_of(TOTAL) for each, figures in found.items()}
    return _highest_first(
        ids, {each: total.p95_ms if total else None for each, total in totals.items()}
    )


def _by_dead(ids: Sequence[UUID], _: Sequence[UUID], __: Period) -> Sequence[UUID]:
    found = read_standing_of_each(connection(), ids)
    return _highest_first(ids, {each: one.dead for each, one in found.items()})


def _highest_first(ids: Sequence[UUID], values: Mapping[UUID, float | None]) -> Sequence[UUID]:
    """Sort; whoever has no value comes last, and equals stay in the order of their names."""
    return sorted(ids, key=lambda each: -(-1.0 if (value := values[each]) is None else value))


Sort = Callable[[Sequence[UUID], Sequence[UUID], Period], Sequence[UUID]]
SORTS: Final[Mapping[str, Sort]] = MappingProxyType(
    {
        "failing": _by_failing,
        "name": _by_name,
        "retry_rate": _by_retry_rate,
        "p95": _by_p95,
        "dlq": _by_dead,
    }
)
"""``failing`` is the default: those first, then by name."""


def _read_rows(ids: Sequence[UUID], failing: set[UUID], period: Period) -> Sequence[Row]:
    conn = connection()
    figures = read_figures_of_each(conn, period.window, ids, of=MEASURES[TOTAL])
    standing = read_standing_of_each(conn, ids)
    failures = read_last_failures(conn, ids)
    query = select(
        SubscriptionRow.id,
        SubscriptionRow.name,
        SubscriptionRow.endpoint_masked,
        SubscriptionRow.state,
        SubscriptionRow.created_at,
    ).where(SubscriptionRow.id.in_(ids))
    about = {row.id: row for row in db.session.execute(query)}
    return [
        Row(
            *about[each][:4],
            is_failing=each in failing,
            figures=figures[each],
            per_minute=figures[each].delivered / period.minutes_of(about[each].created_at),
            total=figures[each].percentiles_of(TOTAL),
            standing=standing[each],
            failure=failures.get(each),
        )
        for each in ids
        if each in about
    ]


# What the page of one subscription shows.

_NEWEST: Final = 20


@dataclass(frozen=True, slots=True)
class Pause:
    """A pause: since when, and who made it; None: a worker, for what the receiver answered."""

    since: datetime | None
    actor: str | None


def read_state(id_: UUID) -> dict[str, Any]:
    """Read what it is, and how it stands."""
    conn = connection()
    found = subscriptions.get_subscription(conn, id_, with_removed=True)
    return {
        "subscription": found,
        "whole_url": whole_url(id_),
        "pause": _read_pause(id_) if found.state == "paused" else None,
        "is_failing": id_ in read_failing(conn),
        "complaint": read_complaint(id_),
        "standing": read_standing(conn, id_),
        "strip": draw_strip(found),
        "actions": actions.of_subscription(
            found, g.actor.role, has_old_secrets=has_old_secrets(conn, id_)
        ),
        "signature_header": signing.header_name(found.signature_scheme, found.signature_header),
    }


def read_lists(id_: UUID, period: Period) -> dict[str, Any]:
    """Read what was answered, what died, and what is new."""
    conn = connection()
    own = DeliveryFilter(sub=(id_,))
    answers = count_answers(conn, id_, period.window)
    return {
        "subscription": subscriptions.get_subscription(conn, id_, with_removed=True),
        "period": period,
        "answers": answers,
        "newest": ANSWERED if sum(each.count for each in answers) >= ANSWERED else None,
        "groups": read_groups(conn, own),
        "rows": deliveries.list_deliveries(conn, own, limit=_NEWEST).rows,
    }


def _read_pause(id_: UUID) -> Pause:
    """Find who paused it, in the log of what people did since it was last resumed."""
    since = db.session.scalar(select(SubscriptionRow.paused_at).where(SubscriptionRow.id == id_))
    acts = list_actions(
        connection(),
        ActionFilter(action="subscription.pause", target=str(id_), outcome="done", since=since),
        limit=1,
    )
    return Pause(since, acts.rows[0].actor if acts.rows else None)


# The attempts of a budget on a strip: how long after the one before each comes.

_MOST_SHOWN: Final = 12


@dataclass(frozen=True, slots=True)
class Try:
    """One attempt.

    Attributes:
        number: from 1.
        after: the wait before it, without jitter; None for the first.
        at: how long after the first attempt it comes at the latest.
    """

    number: int
    after: timedelta | None
    at: timedelta


@dataclass(frozen=True, slots=True)
class Strip:
    """All attempts of a budget.

    Attributes:
        tries: the first of them.
        left_out: how many more there are.
        ends_after: how long after the first attempt the last one comes, at the latest.
        horizon: none is made later than this after the first; None: whenever it is due.
        jitter: the smallest and the largest part of a wait that is really waited.
    """

    tries: Sequence[Try]
    left_out: int
    ends_after: timedelta
    horizon: timedelta | None
    jitter: tuple[float, float]


def draw_strip(subscription: Subscription) -> Strip:
    """Lay a subscription's attempts out, as long as no receiver asks for a longer wait."""
    policy = RetryPolicy(
        max_attempts=subscription.max_attempts,
        base=timedelta(seconds=subscription.backoff_base_seconds),
        cap=timedelta(seconds=subscription.backoff_cap_seconds),
        preset=subscription.retry_preset,
    )
    horizon = PRESETS[policy.preset].horizon if policy.preset else None
    tries, at = [Try(1, None, timedelta(0))], timedelta(0)
    for number in range(2, policy.max_attempts + 1):
        step = policy.step(number - 1)
        at += step * policy.jitter[1]
        tries.append(Try(number, step, at))
    ends = at if horizon is None else min(at, horizon)
    return Strip(
        tries[:_MOST_SHOWN], max(0, len(tries) - _MOST_SHOWN), ends, horizon, policy.jitter
    )

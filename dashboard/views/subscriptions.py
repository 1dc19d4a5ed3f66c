"""``/subscriptions``: the list, each subscription's page, and the forms that change it."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Final
from uuid import UUID

from flask import Blueprint, Response, abort, g, request, url_for
from sqlalchemy import select
from werkzeug.exceptions import Forbidden
from werkzeug.wrappers import Response as BaseResponse

from fencepost.dashboard import actions
from fencepost.dashboard.acting import acting
from fencepost.dashboard.auth import own_tenant, requires
from fencepost.dashboard.charts.figures import CHART_CONTEXT, Charts
from fencepost.dashboard.database import connection
from fencepost.dashboard.htmx import go, render, render_list, render_region, shared
from fencepost.dashboard.models import Subscription as SubscriptionRow
from fencepost.dashboard.models import Tenant, count_rows, db
from fencepost.dashboard.names import one_of, read_id, subscriptions_of
from fencepost.dashboard.periods import Period, read_period
from fencepost.dashboard.presentation import minute
from fencepost.dashboard.revealing import read_last_failure, whole_url
from fencepost.dashboard.runtime import runtime
from fencepost.deliveries.filters import ActionFilter, DeliveryFilter
from fencepost.deliveries.models import COUNT_CAP, Subscription
from fencepost.deliveries.retry import PRESETS, RetryPolicy
from fencepost.errors import InvalidInputError
from fencepost.stats.figures import MEASURES, TOTAL, Figures, Percentiles
from fencepost.store import backlog, deliveries, subscriptions
from fencepost.store.audit import list_actions
from fencepost.store.figures import read_figures_of_each, read_pulse
from fencepost.store.publishing import publish_test
from fencepost.store.subscriptions import has_old_secrets
from fencepost.subscriptions import signing
from fencepost.subscriptions.spec import read_change, read_spec

blueprint = Blueprint("subscriptions", __name__)

_SCOPE: Final = "subscriptions"
_SHOW: Final = "subscriptions/show.html"
_ROWS: Final = 100  # shown when sorting by a metric, worst first
SORTS: Final = ("failing", "name", "retry_rate", "p95", "dlq")
STATES: Final = ("failing", "paused")
NEWEST: Final = "newest"  # the only order that supports pagination
# Sorting by a metric considers this many by name, and the worst failing.
_MOST_SORTED: Final = 1_000
_RECENT_DELIVERIES: Final = 20
_ATTEMPTS_SHOWN: Final = 12
_FIELDS: Final = (
    "event_types", "signature_scheme", "signature_header", "retry_preset", "max_attempts",
    "rate_limit_per_second", "max_in_flight", "ordered",
)  # fmt: skip
"""The optional fields. Name and URL are always submitted."""
_NUMBERS: Final = frozenset({"max_attempts", "rate_limit_per_second", "max_in_flight"})


@blueprint.get("/subscriptions")
@requires("viewer")
def index() -> Response:
    """List the top subscriptions by a metric, or page through all of them by age."""
    context = _list()
    return render_list("subscriptions/list.html", url=context["here"], **context)


@blueprint.get("/_f/subscriptions")
@requires("viewer")
@shared
def list_region() -> Response:
    """Refresh the table."""
    context = _list()
    version = (context["table"], context["here"], str(g.actor.role))
    return render_region("subscriptions/list.html", "rows", version=version, **context)


@blueprint.get("/subscriptions/<subscription_id>")
@requires("viewer")
def show(subscription_id: str) -> Response:
    """Show one subscription."""
    frame = _frame(subscription_id)
    id_, period = frame["id"], frame["period"]
    context = frame | read_state(id_) | read_lists(id_, period)
    return render_list(_SHOW, url=frame["link"](), charts=Charts(period), **context)


@blueprint.get("/_f/subscriptions/<subscription_id>/state")
@requires("viewer")
@shared
def state_region(subscription_id: str) -> Response:
    """Refresh the settings and backlog."""
    frame = _frame(subscription_id)
    context = read_state(frame["id"])
    version = (context, frame["period"].params(), str(g.actor.role))
    return render_region(_SHOW, "state", version=version, **frame | context)


@blueprint.get("/_f/subscriptions/<subscription_id>/charts")
@requires("viewer")
@shared
def charts_region(subscription_id: str) -> Response:
    """Refresh the charts."""
    frame = _frame(subscription_id)
    id_, period = frame["id"], frame["period"]
    subscription = subscriptions.get_subscription(connection(), id_, with_removed=True)
    pulse = read_pulse(connection(), period.drawn, id_, tenant=period.whose)
    version = (pulse, minute(g.now), period.params())
    return render_region(
        _SHOW, "charts", version=version, subscription=subscription, charts=Charts(period), **frame
    )


@blueprint.get("/_f/subscriptions/<subscription_id>/lists")
@requires("viewer")
@shared
def lists_region(subscription_id: str) -> Response:
    """Refresh the responses, dead letters and newest deliveries."""
    frame = _frame(subscription_id)
    context = read_lists(frame["id"], frame["period"])
    newest = [(row.id, row.seq) for row in context["rows"]]
    version = (context["answers"], context["groups"], newest, frame["period"].params())
    return render_region(_SHOW, "lists", version=version, **frame | context)


def _frame(subscription_id: str) -> dict[str, Any]:
    """Return the context that all regions of a subscription's page share."""
    id_ = read_id(subscription_id, "subscription")
    period = read_period(id_)

    def link(**other: str | None) -> str:
        return url_for(".show", subscription_id=id_, **period.params(**{"sub": None, **other}))

    return {"id": id_, "period": period, "link": link, **CHART_CONTEXT}


def _list() -> dict[str, Any]:
    """Load the template context for the list."""
    period = read_period(allow_every=True)
    sort = one_of("sort", (*SORTS, NEWEST))
    state = one_of("state", ("", *STATES)) or None

    def link(**other: str | None) -> str:
        shown = {"seg": None, "state": state, "sort": None if sort == "failing" else sort, **other}
        return url_for(".index", **period.params(**shown))

    context: dict[str, Any] = {
        "period": period, "link": link, "sort": sort, "state": state, "here": link(),
        "prev": None, "next": None, **CHART_CONTEXT,
    }  # fmt: skip
    if sort != NEWEST:
        return context | {"table": read_table(period, sort=sort, state=state, limit=_ROWS)}
    cursors = runtime().cursors()
    after, before = request.args.get("after") or None, request.args.get("before") or None
    page = subscriptions.list_subscriptions(
        connection(),
        after=cursors.read(after, scope=_SCOPE, field="after"),
        before=cursors.read(before, scope=_SCOPE, field="before"),
        tenant=period.tenant,
    )
    rows = _read_rows(
        [row.id for row in page.rows],
        set(backlog.read_failing(connection(), tenant=period.whose)),
        period,
    )
    return context | {
        "table": Table(rows, len(page.rows), NEWEST),
        "here": link(after=after, before=before),
        "next": link(after=cursors.write(page.next, scope=_SCOPE)) if page.next else None,
        "prev": link(before=cursors.write(page.prev, scope=_SCOPE)) if page.prev else None,
    }


# The table of subscriptions


@dataclass(frozen=True, slots=True)
class Row:
    """A subscription and its statistics."""

    id: UUID
    name: str
    endpoint_masked: str
    state: str
    tenant: str | None
    is_failing: bool
    figures: Figures
    per_minute: float  # successful deliveries
    total: Percentiles | None  # end-to-end time
    standing: backlog.StandingOfOne
    failure: backlog.Failure | None  # the most recent one


@dataclass(frozen=True, slots=True)
class Table:
    """The rows to show, out of ``total`` matching subscriptions (capped)."""

    rows: Sequence[Row]
    total: int
    sort: str

    @property
    def is_cut(self) -> bool:
        """Whether some subscriptions are not shown."""
        return len(self.rows) < self.total


def read_table(
    period: Period,
    *,
    sort: str = "failing",
    state: str | None = None,
    limit: int,
    failing: Sequence[UUID] | None = None,
) -> Table:
    """Load the table. Pass ``failing`` if the failing subscriptions are already known."""
    if failing is None:
        failing = backlog.read_failing(connection(), tenant=period.whose)
    wanted, total = _find(period, state, failing)
    ids = _sorted(wanted, sort, failing, period)[:limit]
    return Table(_read_rows(ids, set(failing), period), total, sort)


def _find(period: Period, state: str | None, failing: Sequence[UUID]) -> tuple[Sequence[UUID], int]:
    query = subscriptions_of(period.whose)
    if period.sub is not None:
        query = query.where(SubscriptionRow.id == period.sub)
    if state == "paused":
        query = query.where(SubscriptionRow.state == "paused")
    elif state == "failing":
        query = query.where(SubscriptionRow.id.in_(failing[: COUNT_CAP + 1]))
    named = query.order_by(SubscriptionRow.name, SubscriptionRow.id)
    ids = list(db.session.scalars(named.limit(_MOST_SORTED)))
    if len(ids) < _MOST_SORTED:
        return ids, len(ids)
    ids += db.session.scalars(named.where(SubscriptionRow.id.in_(failing[:_ROWS])))
    return list(dict.fromkeys(ids)), count_rows(query)


def _sorted(
    ids: Sequence[UUID], sort: str, failing: Sequence[UUID], period: Period
) -> Sequence[UUID]:
    """Sort ids that are in name order by a metric: worst first, missing values last."""
    conn = connection()
    scores: Mapping[UUID, float | None]
    match sort:
        case "failing":
            scores = {id_: len(failing) - rank for rank, id_ in enumerate(failing)}
        case "retry_rate":
            figures = read_figures_of_each(conn, period.window, ids, of=(), tenant=period.whose)
            scores = {id_: each.retry_rate for id_, each in figures.items()}
        case "p95":
            figures = read_figures_of_each(
                conn, period.window, ids, of=MEASURES[TOTAL], tenant=period.whose
            )
            totals = {id_: each.percentiles_of(TOTAL) for id_, each in figures.items()}
            scores = {id_: total.p95_ms for id_, total in totals.items() if total}
        case "dlq":
            standing = backlog.read_backlogs(conn, ids, tenant=g.actor.tenant)
            scores = {id_: each.dead for id_, each in standing.items()}
        case _:
            return ids
    return sorted(ids, key=lambda id_: 1.0 if (score := scores.get(id_)) is None else -score)


def _read_rows(ids: Sequence[UUID], failing: set[UUID], period: Period) -> Sequence[Row]:
    conn = connection()
    figures = read_figures_of_each(
        conn, period.window, ids, of=MEASURES[TOTAL], tenant=period.whose
    )
    standing = backlog.read_backlogs(conn, ids, tenant=g.actor.tenant)
    failures = backlog.read_last_failures(conn, ids)
    query = select(
        SubscriptionRow.id,
        SubscriptionRow.name,
        SubscriptionRow.endpoint_masked,
        SubscriptionRow.state,
        SubscriptionRow.tenant,
        SubscriptionRow.created_at,
    ).where(SubscriptionRow.id.in_(ids))
    about = {row.id: row for row in db.session.execute(query)}
    return [
        Row(
            *about[each][:5],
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


# The page of one subscription


@dataclass(frozen=True, slots=True)
class Pause:
    """When and by whom a subscription was paused. ``actor`` is None if a worker paused it."""

    since: datetime | None
    actor: str | None


def read_state(id_: UUID) -> dict[str, Any]:
    """Load a subscription's settings, status and backlog."""
    conn = connection()
    subscription = subscriptions.get_subscription(conn, id_, with_removed=True)
    tenant_pause = select(Tenant.paused_reason).where(Tenant.id == subscription.tenant)
    return {
        "subscription": subscription,
        "tenant_pause": subscription.tenant and db.session.scalar(tenant_pause),
        "whole_url": whole_url(id_),
        "pause": _read_pause(id_) if subscription.state == "paused" else None,
        "is_failing": id_ in backlog.read_failing(conn, tenant=g.actor.tenant),
        "failure": read_last_failure(id_),
        "standing": backlog.read_backlog(conn, id_, tenant=g.actor.tenant),
        "strip": draw_strip(subscription),
        "actions": actions.of_subscription(
            subscription, g.actor.role, has_old_secrets=has_old_secrets(conn, id_)
        ),
        "signature_header": signing.header_name(
            subscription.signature_scheme, subscription.signature_header
        ),
    }


def read_lists(id_: UUID, period: Period) -> dict[str, Any]:
    """Load a subscription's responses, dead letters and newest deliveries."""
    conn = connection()
    own = DeliveryFilter(sub=(id_,))
    answers = backlog.count_answers(conn, id_, period.window)
    return {
        "subscription": subscriptions.get_subscription(conn, id_, with_removed=True),
        "period": period,
        "answers": answers,
        "newest": backlog.ANSWERED
        if sum(each.count for each in answers) >= backlog.ANSWERED
        else None,
        "groups": backlog.read_groups(conn, own),
        "rows": deliveries.list_deliveries(conn, own, limit=_RECENT_DELIVERIES).rows,
    }


def _read_pause(id_: UUID) -> Pause:
    """Look up the current pause in the audit log."""
    since = db.session.scalar(select(SubscriptionRow.paused_at).where(SubscriptionRow.id == id_))
    acts = list_actions(
        connection(),
        ActionFilter(action="subscription.pause", target=str(id_), outcome="done", since=since),
        limit=1,
    )
    return Pause(since, acts.rows[0].actor if acts.rows else None)


@dataclass(frozen=True, slots=True)
class Try:
    """An attempt in the retry schedule."""

    number: int
    after: timedelta | None  # the wait before it, without jitter
    at: timedelta  # its latest time, relative to the first attempt


@dataclass(frozen=True, slots=True)
class Strip:
    """A retry schedule. Times are relative to the first attempt."""

    tries: Sequence[Try]
    left_out: int  # attempts beyond those in ``tries``
    ends_after: timedelta  # the latest time of the last attempt
    horizon: timedelta | None  # no attempt is made after this
    jitter: tuple[float, float]  # the range of factors applied to each wait


def draw_strip(subscription: Subscription) -> Strip:
    """Compute the retry schedule, assuming the receiver never asks for a longer wait."""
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
        tries[:_ATTEMPTS_SHOWN], max(0, len(tries) - _ATTEMPTS_SHOWN), ends, horizon, policy.jitter
    )


# Actions


@blueprint.get("/subscriptions/<subscription_id>/confirm/<name>")
@requires("operator")
def confirm(subscription_id: str, name: str) -> Response:
    """Ask for confirmation of an action."""
    return _confirmation(read_id(subscription_id, "subscription"), name)


@blueprint.post("/subscriptions/<subscription_id>/<any(pause, resume, test):name>")
@requires("operator")
def act(subscription_id: str, name: str) -> BaseResponse:
    """Pause or resume a subscription, or send it a test event."""
    id_ = read_id(subscription_id, "subscription")
    url = url_for(".show", subscription_id=id_)
    try:
        with acting(f"subscription.{name}", id_) as (conn, actor):
            if name == "pause":
                reason = request.form.get("reason", "").strip() or None
                subscriptions.pause_subscription(conn, id_, reason=reason, actor=actor)
            elif name == "resume":
                subscriptions.resume_subscription(conn, id_, actor=actor)
            else:
                event_id = publish_test(conn, id_, producer=runtime().producer(), actor=actor)
                url = url_for("events.show", event_id=event_id)
    except InvalidInputError as error:
        return _confirmation(id_, name, faults={error.field: str(error)}, status=422)
    return go(url)


@blueprint.post("/subscriptions/<subscription_id>/rotate-secret")
@requires("admin")
def rotate(subscription_id: str) -> Response:
    """Create a new signing secret and show it once."""
    id_ = read_id(subscription_id, "subscription")
    with acting("subscription.rotate_secret", id_) as (conn, actor):
        subscription, secret = subscriptions.rotate_secret(
            conn, runtime().endpoint_keyring, id_, actor=actor
        )
    return render(
        "subscriptions/secret.html", subscription=subscription, secret=secret, is_new=False
    )


@blueprint.post("/subscriptions/<subscription_id>/<any('revoke-secret', remove):name>")
@requires("admin")
def administer(subscription_id: str, name: str) -> BaseResponse:
    """Revoke a subscription's old secrets, or remove the subscription."""
    id_ = read_id(subscription_id, "subscription")
    with acting(f"subscription.{name.replace('-', '_')}", id_) as (conn, actor):
        if name == "remove":
            subscriptions.remove_subscription(conn, id_, actor=actor)
        else:
            subscriptions.revoke_secret(conn, id_, actor=actor)
    return go(url_for(".show", subscription_id=id_))


def _confirmation(
    id_: UUID, name: str, *, faults: Mapping[str, str] | None = None, status: int = 200
) -> Response:
    action = next((each for each in actions.OF_SUBSCRIPTIONS if each.name == name), None)
    if action is None:
        abort(404)
    if not g.actor.role.may(action.role):
        raise Forbidden(f"This needs the role {action.role}.")
    found = subscriptions.get_subscription(connection(), id_)
    standing = backlog.read_backlog(connection(), id_, tenant=g.actor.tenant)
    return render(
        "subscriptions/confirm.html",
        status=status,
        subscription=found,
        action=action,
        standing=standing,
        faults=faults,
        reason=request.form.get("reason", ""),
    )


# Creating and editing


@blueprint.get("/subscriptions/new")
@requires("admin")
def new() -> Response:
    """Show the form for a new subscription."""
    return _form({"tenant": request.args.get("tenant", "")})


@blueprint.post("/subscriptions")
@requires("admin")
def add() -> Response:
    """Create a subscription and show its secret once."""
    try:
        spec = read_spec(_changed({}), runtime().settings.endpoint_rules)
        with acting("subscription.add") as (conn, actor):
            added, secret = subscriptions.add_subscription(
                conn, runtime().endpoint_keyring, spec, actor=actor
            )
    except InvalidInputError as error:
        return _form(request.form, fault=error)
    return render(
        "subscriptions/secret.html", subscription=added, secret=secret, is_new=True, status=201
    )


@blueprint.get("/subscriptions/<subscription_id>/edit")
@requires("admin")
def edit(subscription_id: str) -> Response:
    """Show the edit form."""
    subscription = subscriptions.get_subscription(
        connection(), read_id(subscription_id, "subscription")
    )
    return _form(_form_values(subscription), id_=subscription.id)


@blueprint.post("/subscriptions/<subscription_id>/update")
@requires("admin")
def change(subscription_id: str) -> BaseResponse:
    """Update only the fields that the user changed."""
    id_ = read_id(subscription_id, "subscription")
    try:
        with acting("subscription.update", id_) as (conn, actor):
            current = subscriptions.lock_subscription(conn, id_)
            rules = runtime().settings.endpoint_rules
            changes = read_change(_changed(_form_values(current)), current, rules)
            subscriptions.update_subscription(
                conn, runtime().endpoint_keyring, id_, changes, actor=actor
            )
    except InvalidInputError as error:
        return _form(request.form, id_=id_, fault=error)
    return go(url_for(".show", subscription_id=id_))


def _form(
    given: Mapping[str, str], *, id_: UUID | None = None, fault: InvalidInputError | None = None
) -> Response:
    stored = select(SubscriptionRow.tenant).where(SubscriptionRow.id == id_)
    return render(
        "subscriptions/form.html",
        status=422 if fault else 200,
        id=id_,
        given=given,
        fixed_tenant=g.actor.tenant or (id_ and db.session.scalar(stored)),
        faults={fault.field: str(fault)} if fault else {},
        schemes=signing.SCHEMES,
        presets=list(PRESETS),
    )


def _form_values(found: Subscription) -> Mapping[str, str]:
    """Return a subscription's form values, with the URL masked."""
    rate = found.rate_limit_per_second
    return {
        "name": found.name,
        "url": found.endpoint_masked,
        "event_types": " ".join(found.event_types),
        "signature_scheme": found.signature_scheme,
        "signature_header": found.signature_header or "",
        "retry_preset": found.retry_preset or "",
        "max_attempts": str(found.max_attempts),
        "rate_limit_per_second": "" if rate is None else f"{rate:g}",
        "max_in_flight": str(found.max_in_flight or ""),
        "ordered": "1" if found.ordered else "",
    }


def _changed(shown: Mapping[str, str]) -> dict[str, Any]:
    """Return the submitted fields that differ from ``shown``. Cleared ones reset to defaults."""
    given = {name: request.form.get(name, "").strip() for name in ("name", "url", *_FIELDS)}
    fields: dict[str, Any] = {"name": given["name"], "url": given["url"]}
    for name in _FIELDS:
        if given[name] != shown.get(name, ""):
            fields[name] = form_value(name, given[name])
    if tenant := own_tenant(request.form.get("tenant") or None):  # ids are never trimmed
        fields["tenant"] = tenant
    return fields


def form_value(name: str, text: str) -> object:
    """Convert a form field to the type that the API takes."""
    if name == "ordered":
        return bool(text)
    if not text:
        return None
    if name == "event_types":
        return text.replace(",", " ").split()
    if name in _NUMBERS and re.fullmatch(r"[0-9]{1,9}(\.[0-9]{1,9})?", text):
        return float(text) if "." in text else int(text)
    return text  # an invalid number is rejected later, with its field name

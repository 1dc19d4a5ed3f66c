"""``/replays``: drafting, confirming and following a bulk replay or a backfill."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from functools import partial
from typing import Any, Final
from uuid import UUID

from flask import Blueprint, Response, g, redirect, request
from werkzeug.datastructures import MultiDict
from werkzeug.wrappers import Response as BaseResponse

from fencepost import operations as ops
from fencepost.dashboard.auth import also_in_portal, requires_role
from fencepost.dashboard.context import ctx
from fencepost.dashboard.runtime import is_portal_request, process_services
from fencepost.dashboard.ui import bulk_pages, names, replay_choice, window
from fencepost.dashboard.ui.event_log import load_log_template_context
from fencepost.dashboard.ui.filters import read_bulk_action_scope, read_delivery_filter
from fencepost.dashboard.ui.htmx import render_block_or_304, render_page_or_fragment
from fencepost.dashboard.ui.lacking import read_lacking
from fencepost.dashboard.ui.layout import NavigationBarData
from fencepost.dashboard.ui.log_filter import LogFilter
from fencepost.dashboard.ui.names import subscription_names_by_id
from fencepost.dashboard.ui.replay_report import ReplayReport, describe_replay
from fencepost.deliveries import explanation
from fencepost.deliveries.filters import DeliveryFilter, parse_ids, parse_time_bound
from fencepost.deliveries.replay_progress import format_estimate
from fencepost.errors import InvalidInputError
from fencepost.health.incidents import HealthStatus
from fencepost.models import Replay
from fencepost.store.configuration.subscriptions import get_subscription
from fencepost.store.sending import bulk
from fencepost.store.statistics.endpoints import read_failure_streaks

blueprint = Blueprint("replays", __name__)

_MAX_SUBSCRIPTIONS_SHOWN: Final = 8
_MAX_SHARES_SHOWN: Final = 5
_PAGE_CURSOR_SCOPE: Final = "replays"
_PORTAL_SKIP_REASON_LABELS: Final = {
    "discarded": "cancelled",
    "held": "being sent now",
    "waiting": "not attempted yet",
    "removed": "for a removed endpoint",
    "erased": "with an erased payload",
    "replayed": "already queued",
}


@blueprint.get("/replays")
@also_in_portal
@requires_role("viewer")
def index() -> Response:
    """List replays, newest first."""
    return render_page_or_fragment("replays/list.html", **_read_list_context())


@blueprint.get("/_f/replays")
@also_in_portal
@requires_role("viewer")
def list_region() -> Response:
    """Refresh the list of replays."""
    context = _read_list_context()
    return render_block_or_304("replays/list.html", "rows", version=context, **context)


def _read_list_context() -> dict[str, Any]:
    cursors = process_services().cursor_codec()
    page = ops.bulk.list_started_actions(
        ctx,
        Replay,
        after=cursors.decode(
            request.args.get("after") or None, scope=_PAGE_CURSOR_SCOPE, field="after"
        ),
        before=cursors.decode(
            request.args.get("before") or None, scope=_PAGE_CURSOR_SCOPE, field="before"
        ),
    )
    return {
        "rows": page.rows,
        "sentences": {row.id: describe_replay(row) for row in page.rows},
        "shares": ops.bulk.list_shares_of_operators_replays(ctx, limit=_MAX_SHARES_SHOWN),
        "words": {row.id: bulk_pages.describe_covered_deliveries(row) for row in page.rows},
        "next": cursors.encode(page.next, scope=_PAGE_CURSOR_SCOPE),
        "prev": cursors.encode(page.prev, scope=_PAGE_CURSOR_SCOPE),
    }


@blueprint.post("/replays")
@requires_role("operator")
def draft() -> BaseResponse:
    """Draft a bulk replay and ask for confirmation."""
    scope = read_bulk_action_scope(request.form)
    if scope.id:
        return redirect(replay_choice.draft_choice_of_selection(scope), 303)
    if scope.is_sorted_by_dlq_time and not scope.discarded:
        return redirect(replay_choice.draft_choice_of_list(scope), 303)
    return bulk_pages.redirect_to_draft(ops.bulk.draft_replay(ctx, scope))


@blueprint.route("/replays/new", methods=["GET", "POST"])
@also_in_portal
@requires_role("operator")
def new() -> BaseResponse:
    """Ask for a period, then count what failed in it."""
    list_filter = read_delivery_filter(
        MultiDict({key: request.values.getlist(key) for key in ("sub", "tenant", "type")})
    )
    scope = DeliveryFilter(
        sub=list_filter.sub[:1], tenant=list_filter.tenant, type=list_filter.type
    )
    context = _period_form_context(scope, replay_choice.read_kinds_to_count())
    if request.method != "POST":
        return render_page_or_fragment("replays/new.html", **context)
    try:
        since, until = _read_submitted_time_range(scope)
    except InvalidInputError as error:
        faults = {error.field: str(error)}
        return render_page_or_fragment("replays/new.html", status=422, faults=faults, **context)
    return redirect(
        replay_choice.draft_choice_of_period(replace(scope, since=since, until=until)), 303
    )


def _period_form_context(scope: DeliveryFilter, kinds: Sequence[str]) -> dict[str, Any]:
    subscriptions = [get_subscription(ctx.conn, each, with_removed=True) for each in scope.sub]
    choices = {each.id: each.name for each in subscriptions} | dict(names.subscription_choices())
    return {"scope": scope, "choices": choices, "kinds": kinds}


def _read_submitted_time_range(scope: DeliveryFilter) -> tuple[datetime | None, datetime | None]:
    """Read the From and To controls, or the plain fields that a button submits."""
    form = request.form
    if "shown" in form:
        sub = next(iter(scope.sub), None)
        tenant = next(iter(scope.tenant), None)
        first, last = window.read_time_range(form, sub=sub, tenant=tenant)
    else:
        first = form.get("since", "")
        last = form.get("to", "")
    try:
        since = bulk.parse_past_time(ctx.conn, "from", first) if first else None
    except InvalidInputError:
        raise InvalidInputError("from", "From must be a date and time in the past.") from None
    until = (
        DeliveryFilter(until=parse_time_bound("to", last or None)).with_absolute_times(g.now).until
    )
    if not isinstance(until, datetime) or until > g.now:
        return since, None
    window.check_start_before_end(since or replay_choice.ANY_TIME, until)
    return since, until


@blueprint.get("/replays/<replay_id>")
@also_in_portal
@requires_role("viewer")
def show(replay_id: str) -> Response:
    """Show a draft's confirmation form, or a replay's progress."""
    return _render_replay_page(bulk_pages.find_bulk_action(Replay, replay_id))


@blueprint.get("/_f/replays/<replay_id>/progress")
@also_in_portal
@requires_role("viewer")
def progress(replay_id: str) -> Response:
    """Refresh a bulk replay's progress."""
    replay = bulk_pages.find_bulk_action(Replay, replay_id)
    context = _replay_progress_context(replay)
    version = context["report"].version
    return render_block_or_304("replays/show.html", "progress", version=version, **context)


@blueprint.get("/_f/replays/running")
@also_in_portal
@requires_role("viewer")
def running_banner() -> Response:
    """Refresh the banner of running replays."""
    nav = NavigationBarData()
    version = [(row, describe_replay(row)) for row in nav.running_replays]
    return render_block_or_304("layout.html", "running", version=version, nav=nav, refreshed=True)


@blueprint.get("/_f/replays/<replay_id>/estimate")
@requires_role("operator")
def estimate_duration(replay_id: str) -> Response:
    """Estimate how long a drafted replay would take at the rate that the user is typing."""
    choice = replay_choice.read_choice(bulk_pages.find_bulk_action(Replay, replay_id))
    try:
        text = _describe_duration(
            sum(ops.bulk.summarize_replay_parts(ctx, each).largest for each in choice.chosen),
            bulk.validate_replay_rate(_parse_rate_per_second(request.args.get("rate", ""))),
        )
    except InvalidInputError:
        text = ""
    return render_block_or_304("replays/_terms.html", "estimate", version=text, estimate=text)


@blueprint.post("/replays/<replay_id>/start")
@also_in_portal
@requires_role("operator")
def start(replay_id: str) -> BaseResponse:
    """Start a drafted replay."""
    return bulk_pages.start_draft_from_form(Replay, replay_id, _render_replay_page, _read_terms)


@blueprint.get("/replays/<replay_id>/confirm/cancel")
@also_in_portal
@requires_role("operator")
def confirm_cancel(replay_id: str) -> Response:
    """Ask for confirmation before cancelling a bulk replay."""
    return bulk_pages.render_cancel_confirmation(Replay, replay_id)


@blueprint.post("/replays/<replay_id>/<any(pause, resume, cancel):verb>")
@also_in_portal
@requires_role("operator")
def pause_resume_or_cancel(replay_id: str, verb: bulk.PauseResumeOrCancel) -> BaseResponse:
    """Pause, resume or cancel a replay."""
    return bulk_pages.pause_resume_or_cancel(Replay, replay_id, verb)


@blueprint.post("/replays/<replay_id>/redraft")
@also_in_portal
@requires_role("operator")
def redraft(replay_id: str) -> BaseResponse:
    """Draft a stopped replay's remaining deliveries, or redo a draft without delivered ones."""
    replay = ops.bulk.draft_rest_of_replay(
        ctx,
        names.parse_path_id(replay_id, "replay"),
        without_delivered=request.form.get("without") == "delivered",
    )
    return bulk_pages.redirect_to_draft(replay)


def _read_terms(replay: Replay, total: int) -> dict[str, object]:
    is_confirmed = request.form.get("again") or "delivered" in request.form.getlist("choose")
    if replay.already_delivered and not is_confirmed:
        raise InvalidInputError("again", "Confirm replaying the deliveries that already succeeded.")
    rate = bulk.validate_replay_rate(_parse_rate_per_second(request.form.get("rate", "")))
    if rate and replay.eligible < total:  # replays that start together share the rate
        rate *= replay.eligible / total
    newest_first = None
    if "order" in request.form and replay_choice.kind_of(replay) != "unsent":
        newest_first = request.form["order"] == "newest_first"
    is_unlimited = rate is None and "rate" in request.form
    return {"rate": rate, "is_unlimited": is_unlimited, "newest_first": newest_first}


def _render_replay_page(
    replay: Replay, *, faults: Mapping[str, str] | None = None, status: int = 200
) -> Response:
    if replay.state != "DRAFT":
        context = _replay_progress_context(replay)
        if is_portal_request():
            log = LogFilter(DeliveryFilter(replay=replay.id))
            context |= load_log_template_context(log, is_short=True)
        return render_page_or_fragment("replays/show.html", status=status, **context)
    choice = replay_choice.read_choice(replay)
    summaries = [ops.bulk.summarize_replay_parts(ctx, each) for each in choice.chosen]
    counts = Counter[UUID]()
    for each in choice.chosen:
        counts.update(
            {p.subscription_id: p.eligible for p in ops.bulk.list_replay_parts(ctx, each)}
        )
    names = subscription_names_by_id(set(counts), with_tenants=True)
    healths = ops.health.read_subscription_health(ctx, list(names))

    streaks = read_failure_streaks(ctx.conn, list(names))
    # A hold can hide an open incident from a subscription's health.
    failing = {id_ for id_, each in streaks.items() if each.failing_since}
    failing |= {id_ for id_, each in healths.items() if each.health is HealthStatus.FAILING}
    paused = {id_ for id_, each in healths.items() if each.health is HealthStatus.PAUSED}
    estimate = ""
    if not request.form.get("rate"):
        largest = sum(each.largest for each in summaries)
        estimate = _describe_duration(largest, replay.rate_per_second)
    return bulk_pages.render_draft_confirmation(
        choice,
        faults=faults,
        status=status,
        effect="Each keeps its webhook-id, so a receiver that has processed it can tell.",
        reasons=_describe_skip_reasons(replay.not_eligible),
        describe_skip_reasons=_describe_skip_reasons,
        parts={names.get(id_, id_): n for id_, n in counts.most_common(_MAX_SUBSCRIPTIONS_SHOWN)},
        paused=sorted(names[id_] for id_ in paused),
        failing=sorted(names[id_] for id_ in failing - paused),
        may_be_filtered=any(map(_is_filtered_backfill, choice.chosen)),
        estimate=estimate,
        read_lacking=partial(read_lacking, replay) if choice.is_of_endpoints else None,
        **_period_of_draft(replay, choice.kinds),
    )


def _period_of_draft(replay: Replay, kinds: Sequence[str]) -> dict[str, Any]:
    """Return the context of the form that counts again, unless a list's filter is the scope."""
    read = partial(bulk.read_time_in_stored_filter, replay.filter)
    since = read(bulk.MISSED_SINCE_FILTER_KEY) or read(bulk.FAILED_SINCE_FILTER_KEY)
    if since is None:
        return {}
    scope = DeliveryFilter(
        sub=parse_ids("sub", replay.filter.get("sub", ())),
        tenant=() if is_portal_request() else tuple(replay.filter.get("tenant", ())),
        type=tuple(replay.filter.get("type", ())),
        since=None if since == replay_choice.ANY_TIME else since,
        until=read("to"),
    )
    return _period_form_context(scope, kinds or [replay_choice.kind_of(replay)])


def _is_filtered_backfill(replay: Replay) -> bool:
    """Return whether a filter has yet to see the events, so that fewer may be sent."""
    if bulk.MISSED_SINCE_FILTER_KEY not in replay.filter:
        return False
    (sub,) = replay.filter["sub"]
    return bool(get_subscription(ctx.conn, UUID(sub), with_removed=True).filter)


def _describe_skip_reasons(not_eligible: Mapping[str, int]) -> str:
    if not is_portal_request():
        return explanation.summarize_skip_reasons(not_eligible)
    return ", ".join(
        f"{count:,} {_PORTAL_SKIP_REASON_LABELS[why]}" for why, count in not_eligible.items()
    )


def _replay_progress_context(replay: Replay) -> dict[str, Any]:
    return {
        "replay": replay,
        "report": ReplayReport(replay),
        "scope_in_words": bulk_pages.describe_covered_deliveries(replay),
    }


def _parse_rate_per_second(text: str) -> float | None:
    if not text.strip():
        return None
    try:
        return float(text)
    except ValueError:
        raise InvalidInputError("rate_per_second", "The rate must be a number.") from None


def _describe_duration(largest_count: int, rate: float | None) -> str:
    """Estimate how long a replay takes from the largest subscription's count and the rate limit."""
    if rate is None:
        return "Each endpoint gets them as fast as it answers."
    return f"It takes about {format_estimate(largest_count / rate)}, if each endpoint keeps up."

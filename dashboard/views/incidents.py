"""``/incidents``: the list, each incident's page, and the buttons that send or discard."""

from dataclasses import replace
from functools import partial
from typing import Any
from uuid import UUID

from flask import Blueprint, Response, g, redirect, request, url_for
from werkzeug.datastructures import MultiDict
from werkzeug.wrappers import Response as BaseResponse

from fencepost import operations as ops
from fencepost.dashboard.auth import also_in_portal, requires_role
from fencepost.dashboard.charts.panels import PeriodCharts
from fencepost.dashboard.context import ctx
from fencepost.dashboard.runtime import is_portal_request, process_services
from fencepost.dashboard.ui import breakdowns, incidents
from fencepost.dashboard.ui.confirming import read_shown
from fencepost.dashboard.ui.htmx import (
    coalesce_identical_requests,
    redirect_after_post,
    render_block_or_304,
    render_page_or_fragment,
)
from fencepost.dashboard.ui.layout import NavigationBarData, rows_per_page
from fencepost.dashboard.ui.names import parse_path_id, subscription_names_by_id
from fencepost.dashboard.ui.revealing import endpoint_url_if_admin
from fencepost.dashboard.ui.zones import request_time_zone
from fencepost.deliveries.filters import parse_non_negative_int
from fencepost.deliveries.pagination import Page
from fencepost.health.incidents import Incident
from fencepost.health.story import incident_headline
from fencepost.operations.accounts import MoreThanShownError, Shown, count_lacks, read_breakdown
from fencepost.store.rows import read_database_time

blueprint = Blueprint("incidents", __name__)


@blueprint.get("/incidents")
@requires_role("viewer")
@also_in_portal
def index() -> Response:
    """List incidents: the unsettled ones, and then the others, newest first."""
    context = _read_list_context()
    return render_page_or_fragment("incidents/list.html", **context)


@blueprint.get("/_f/incidents")
@requires_role("viewer")
@also_in_portal
@coalesce_identical_requests
def list_region() -> Response:
    """Refresh the list of incidents."""
    context = _read_list_context()
    lasted = [incidents.format_failure_duration(each) for each in context["incidents"]]
    return render_block_or_304("incidents/list.html", "rows", version=(context, lasted), **context)


def _read_list_context() -> dict[str, Any]:
    names = (
        ("sub", "unsettled")
        if is_portal_request()
        else ("tenant", "sub", "from", "to", "unsettled")
    )
    filter_params: dict[str, Any] = {
        name: request.args[name] for name in names if request.args.get(name)
    }
    scope, fingerprint = incidents.read_incident_filter(MultiDict(filter_params))
    scope = replace(scope, since=None, lasted_to=scope.since)  # also those that began earlier
    cursors = process_services().cursor_codec()
    after = request.args.get("after") or None
    read_page = partial(ops.incidents.list_incident_page, ctx, limit=rows_per_page())
    page = read_page(
        replace(scope, only=scope.only or "settled"),
        after=cursors.decode(after, scope=fingerprint, field="after"),
    )
    unsettled: Page[Incident] = Page([], None, None)
    if not (scope.only or after):
        unsettled = read_page(replace(scope, only="unsettled"))
    rows = sorted([*unsettled.rows, *page.rows], key=lambda each: not each.is_open)
    next_cursor = cursors.encode(page.next, scope=fingerprint)
    return {
        "chosen": filter_params,
        "after": after,
        "incidents": rows,
        "lacks": count_lacks(ctx, rows),
        "names": subscription_names_by_id({incident.subscription_id for incident in rows}),
        "has_more_unsettled": bool(unsettled.next),
        "newest_url": after and url_for(".index", **filter_params),
        "older_url": next_cursor and url_for(".index", **filter_params, after=next_cursor),
    }


@blueprint.get("/_f/nav/incidents")
@requires_role("viewer")
@also_in_portal
@coalesce_identical_requests
def refresh_open_count() -> Response:
    """Refresh the number of open incidents in the navigation bar."""
    nav = NavigationBarData()
    return render_block_or_304(
        "layout.html", "open_count", version=nav.open_incident_count, nav=nav
    )


@blueprint.get("/incidents/latest")
@requires_role("viewer")
def latest() -> BaseResponse:
    """Redirect to the newest incident, optionally of a ``sub`` or ``tenant``. Made for runbooks."""
    scope, _ = incidents.read_incident_filter(request.args)
    for incident in ops.incidents.list_incident_page(ctx, scope, limit=1).rows:
        return redirect(url_for(".show", incident_id=incident.id), 303)
    return redirect(url_for(".index", sub=scope.sub, tenant=scope.tenant), 303)


@blueprint.get("/incidents/<incident_id>")
@requires_role("viewer")
@also_in_portal
def show(incident_id: str) -> Response:
    """Show an incident."""
    return render_page_or_fragment("incidents/show.html", **_read_incident_context(incident_id))


@blueprint.get("/_f/incidents/<incident_id>")
@requires_role("viewer")
@also_in_portal
@coalesce_identical_requests
def region(incident_id: str) -> Response:
    """Refresh an incident's page."""
    context = _read_incident_context(incident_id)
    return render_block_or_304("incidents/show.html", "incident", version=context, **context)


@blueprint.post("/incidents/<incident_id>/send-missing")
@requires_role("operator")
@also_in_portal
def send_missing_events(incident_id: str) -> BaseResponse:
    """Send the incident's missing events, and redirect to its page, which shows the progress."""
    id_ = parse_path_id(incident_id, "incident")
    shown, with_apart = _read_choice()
    to_resume = "resumes" in request.form if shown else None
    try:
        ops.incidents.send_missing_events(
            ctx, id_, shown, to_resume=to_resume, with_apart=with_apart
        )
    except MoreThanShownError:
        return _render_question(id_, "send", is_asked_again=True)
    return redirect_after_post(url_for(".show", incident_id=id_))


@blueprint.route("/incidents/<incident_id>/discard-missing", methods=["GET", "POST"])
@requires_role("operator")
@also_in_portal
def discard_missing_events(incident_id: str) -> BaseResponse:
    """Ask for confirmation, then give up on the events that are stranded."""
    id_ = parse_path_id(incident_id, "incident")
    if request.method != "POST":
        return _render_question(id_, "discard", is_asked_again=False)
    shown, with_apart = _read_choice()
    try:
        ops.incidents.discard_missing_events(ctx, id_, shown, with_apart=with_apart)
    except MoreThanShownError:
        return _render_question(id_, "discard", is_asked_again=True)
    return redirect_after_post(url_for(".show", incident_id=id_))


def _read_choice() -> tuple[Shown | None, bool]:
    """Return what a form had shown, and whether it takes what is apart. A bare POST does."""
    shown = read_shown()
    apart = parse_non_negative_int("apart", request.form.get("apart") or None)
    if shown and apart:
        return shown._replace(number=shown.number + apart), True
    return shown, shown is None


def _render_question(id_: UUID, verb: str, *, is_asked_again: bool) -> Response:
    until = read_database_time(ctx.conn) if is_asked_again else None
    report = ops.incidents.read_incident_report(ctx, id_, until=until, is_thorough=True)
    step = incidents.suggest_next_step(report)
    return render_page_or_fragment(
        "incidents/confirm.html",
        status=409 if is_asked_again else 200,
        story=report,
        verb=verb,
        until=until,
        step=step,
        label=incidents.label_discard_button(report) if verb == "discard" else step and step.send,
    )


def _read_incident_context(incident_id: str) -> dict[str, Any]:
    report = ops.incidents.read_incident_report(ctx, parse_path_id(incident_id, "incident"))
    breakdown = read_breakdown(ctx, report.incident, report.subscription)
    charts = PeriodCharts.around_incident(report.incident)
    return {
        "story": report,
        "subscription": report.subscription,
        "headline": incident_headline(
            report, for_customer=g.actor.tenant is not None, zone=request_time_zone()
        ),
        "counts": incidents.account_figures(report),
        "links_apart": incidents.link_what_is_apart(report),
        "step": incidents.suggest_next_step(report),
        "whole_url": endpoint_url_if_admin(report.subscription.id),
        "waiting": incidents.waiting_filter(report),
        "chart": charts.attempt_outcome_chart,
        "chart_links": None if is_portal_request() else charts.delivery_urls_by_outcome,
        "tables": breakdowns.build_tables(report, breakdown),
        "lines": incidents.build_timeline_rows(report),
    }

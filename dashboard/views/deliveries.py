"""``/deliveries``: the delivery list. A single delivery's page is in ``views.delivery``."""

from collections.abc import Sequence
from dataclasses import replace

from flask import Blueprint, Response, g, request

from fencepost import operations as ops
from fencepost.dashboard.auth import requires_role
from fencepost.dashboard.charts.retries import summarize_retries
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.database import current_request_connection
from fencepost.dashboard.ui import filters, statuses
from fencepost.dashboard.ui.export import export_deliveries_as_csv
from fencepost.dashboard.ui.filters import read_delivery_filter
from fencepost.dashboard.ui.htmx import render_block_or_304, render_page_or_fragment
from fencepost.dashboard.ui.lists import (
    count_rows_since_load,
    name_destinations,
    read_delivery_list_page,
)
from fencepost.dashboard.ui.names import (
    decode_ids_from_url,
)
from fencepost.dashboard.ui.periods import ListPeriod
from fencepost.dashboard.ui.rows import DeliveryListRows, read_requested_scale
from fencepost.dashboard.ui.search import understand_or_find_similar
from fencepost.dashboard.ui.tail import summarize_tail
from fencepost.dashboard.ui.unsent import (
    UnsentEvent,
    can_list_events,
    is_only_unsent,
    read_unsent_page,
)
from fencepost.dashboard.views.dlq import reasons_not_replayable
from fencepost.store.history.event_log import EventListFilter

blueprint = Blueprint("deliveries", __name__)


@blueprint.get("/deliveries")
@requires_role("viewer")
def index() -> Response:
    """List deliveries and the events that were not sent, newest first."""
    search = understand_or_find_similar(read_delivery_filter())
    kept = {"unsent": "1"} if is_only_unsent() else {}
    if "start" in request.args:
        kept["start"] = request.args["start"]
    listing = read_delivery_list_page(
        current_request_connection(),
        "deliveries.index",
        search,
        preserved_params=kept,
    )
    period = ListPeriod(search.scope)
    is_empty = not (listing.rows or listing.events)
    return render_page_or_fragment(
        "deliveries/list.html",
        listing=listing,
        search=search,
        kept={"unsent": kept.get("unsent")},
        tail=summarize_tail(listing.scope),
        retries=summarize_retries(listing.scope),
        drawn=DeliveryListRows(listing.rows, events=listing.events),
        tabs=statuses.list_status_tabs(listing.params),
        backlog_tabs=statuses.list_backlog_tabs(listing.params),
        no_state=statuses.NO_STATUS,
        has_events=can_list_events(
            replace(search.scope, state=(), phase=None, paused=None, discarded=None)
        ),
        gone=frozenset(),
        form=filters.FilterBarForm({**filters.read_asked_params(), **period.picker_params}),
        period_note=period.explanation,
        refusal=is_empty
        and search.scope.q
        and ops.sources.explain_refused_event(ctx, search.scope.q),
    )


@blueprint.get("/deliveries/export.csv")
@requires_role("viewer")
def export() -> Response:
    """Export the matching deliveries as CSV."""
    return export_deliveries_as_csv(ListPeriod(read_delivery_filter()).scope, name="deliveries")


@blueprint.get("/_f/deliveries/rows")
@requires_role("viewer")
def refresh_rows() -> Response:
    """Refresh the visible rows by id, so that none moves or disappears when its state changes."""
    scope = read_delivery_filter()
    ids = decode_ids_from_url(request.args.get("ids", ""))
    current = ops.deliveries.reload_and_match_filter(ctx, ListPeriod(scope).scope, ids)
    events: Sequence[UnsentEvent] = ()
    if event_ids := decode_ids_from_url(request.args.get("events", "")):
        events = read_unsent_page(EventListFilter(ids=event_ids), scope, limit=len(event_ids)).rows
    rows = [row for row, _ in current]
    unmatched_ids = frozenset(row.id for row, matches in current if not matches)
    list_rows = DeliveryListRows(rows, read_requested_scale(), events)
    is_dlq = "dlq" in request.args
    fenced_count = 0 if g.actor.tenant else list_rows.count_fenced_writes()
    return render_block_or_304(
        "deliveries/_body.html",
        "rows",
        version=(list_rows.version, sorted(unmatched_ids), fenced_count, events),
        drawn=list_rows,
        gone=unmatched_ids,
        params=scope.to_params(),
        names=name_destinations(rows, events),
        is_dlq=is_dlq,
        obstacles=reasons_not_replayable(rows) if is_dlq else None,
    )


@blueprint.get("/_f/deliveries/new")
@requires_role("viewer")
def count_new_rows() -> Response:
    """Count the deliveries created since the list was loaded."""
    scope = read_delivery_filter()
    news = count_rows_since_load(scope)
    return render_block_or_304(
        "deliveries/list.html",
        "new_rows",
        version=news,
        news=news,
        params=scope.to_params() | ({"unsent": ["1"]} if is_only_unsent() else {}),
    )

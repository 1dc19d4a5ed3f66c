"""``/deliveries``: the delivery list. A single delivery's page is in ``views.delivery``."""

from __future__ import annotations

from flask import Blueprint, Response, g, request

from fencepost import operations as ops
from fencepost.dashboard.auth import also_in_portal, requires_role
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.database import current_request_connection
from fencepost.dashboard.runtime import is_portal_request
from fencepost.dashboard.ui import filters, layout
from fencepost.dashboard.ui.filters import read_delivery_filter
from fencepost.dashboard.ui.htmx import render_block_or_304, render_list_and_push_url
from fencepost.dashboard.ui.lists import (
    count_rows_since_load,
    export_deliveries_as_csv,
    read_delivery_list_page,
)
from fencepost.dashboard.ui.names import (
    decode_ids_from_url,
    encode_ids_for_url,
    subscription_names_by_id,
)
from fencepost.dashboard.ui.rows import DeliveryListRows
from fencepost.dashboard.ui.tail import summarize_tail
from fencepost.dashboard.views.overview import has_no_deliveries
from fencepost.models import delivery_phase

blueprint = Blueprint("deliveries", __name__)


@blueprint.get("/deliveries")
@requires_role("viewer")
@also_in_portal
def index() -> Response:
    """List deliveries, newest first, within the preferred time window by default."""
    default_window = None if is_portal_request() else layout.preferred_time_window()
    listing = read_delivery_list_page(
        current_request_connection(), "deliveries.index", default_window=default_window
    )
    return render_list_and_push_url(
        "deliveries/list.html",
        url=listing.url,
        listing=listing,
        tail=summarize_tail(listing.scope),
        ids=encode_ids_for_url(row.id for row in listing.rows),
        drawn=DeliveryListRows.with_auto_fit_time_axis(
            listing.rows, ops.deliveries.nodes_for_list_filter(ctx, listing.scope)
        ),
        tabs=filters.delivery_status_tabs(listing.params),
        gone=frozenset(),
        form=filters.FilterBarForm(listing.params),
        is_new=not listing.rows and has_no_deliveries(),
    )


@blueprint.get("/deliveries/export.csv")
@requires_role("viewer")
def export() -> Response:
    """Export the matching deliveries as CSV."""
    return export_deliveries_as_csv(read_delivery_filter(), name="deliveries")


@blueprint.get("/_f/deliveries/rows")
@requires_role("viewer")
@also_in_portal
def refresh_rows() -> Response:
    """Refresh the visible rows by id, so that none moves or disappears when its state changes."""
    scope = read_delivery_filter()
    packed_ids = request.args.get("ids", "")
    current = ops.deliveries.reload_and_match_filter(ctx, scope, decode_ids_from_url(packed_ids))
    rows = [row for row, _ in current]
    unmatched_ids = frozenset(row.id for row, matches in current if not matches)
    list_rows = DeliveryListRows.with_requested_time_axis(
        rows, ops.deliveries.nodes_for_list_filter(ctx, scope)
    )
    states = [
        (row.id, row.seq, delivery_phase(row, g.now), row.id in unmatched_ids) for row in rows
    ]
    fenced_count = 0 if g.actor.tenant else list_rows.count_fenced_writes()
    return render_block_or_304(
        "deliveries/_body.html",
        "rows",
        version=(states, fenced_count),
        drawn=list_rows,
        gone=unmatched_ids,
        ids=packed_ids,
        params=filters.filter_to_query_params(scope),
        names=subscription_names_by_id({row.subscription_id for row in rows}),
    )


@blueprint.get("/_f/deliveries/new")
@requires_role("viewer")
@also_in_portal
def count_new_rows() -> Response:
    """Count the deliveries created since the list was loaded."""
    scope = read_delivery_filter()
    news = count_rows_since_load(scope)
    return render_block_or_304(
        "deliveries/list.html",
        "new_rows",
        version=news,
        news=news,
        params=filters.filter_to_query_params(scope),
    )

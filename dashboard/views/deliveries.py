"""``/deliveries``: the list. One delivery is ``fencepost.dashboard.views.delivery``."""

from __future__ import annotations

from flask import Blueprint, Response, g, request

from fencepost import operations as ops
from fencepost.dashboard.auth import in_portal, requires
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.database import connection
from fencepost.dashboard.runtime import is_portal
from fencepost.dashboard.ui import filters, layout
from fencepost.dashboard.ui.filters import read_filter
from fencepost.dashboard.ui.htmx import render_list, render_region
from fencepost.dashboard.ui.lists import as_csv, count_new_rows, read_listing
from fencepost.dashboard.ui.names import names_of, pack_ids, unpack_ids
from fencepost.dashboard.ui.rows import Rows
from fencepost.dashboard.views.overview import is_empty
from fencepost.models import phase_of

blueprint = Blueprint("deliveries", __name__)


@blueprint.get("/deliveries")
@requires("viewer")
@in_portal
def index() -> Response:
    """List deliveries, newest first, within the preferred time window by default."""
    usual = None if is_portal() else layout.usual_window()
    listing = read_listing(connection(), "deliveries.index", usual=usual)
    return render_list(
        "deliveries/list.html",
        url=listing.url,
        listing=listing,
        ids=pack_ids(row.id for row in listing.rows),
        drawn=Rows.of(listing.rows, ops.deliveries.nodes_for(ctx, listing.scope)),
        tabs=filters.tabs(listing.params),
        gone=frozenset(),
        form=filters.FilterForm(listing.params),
        is_new=not listing.rows and is_empty(),
    )


@blueprint.get("/deliveries/export.csv")
@requires("viewer")
def export() -> Response:
    """Export the matching deliveries as CSV."""
    return as_csv(read_filter(), name="deliveries")


@blueprint.get("/_f/deliveries/rows")
@requires("viewer")
@in_portal
def rows() -> Response:
    """Refresh the visible rows by id, so that none moves or disappears when its state changes."""
    scope = read_filter()
    shown = request.args.get("ids", "")
    current = ops.deliveries.refresh(ctx, scope, unpack_ids(shown))
    rows = [row for row, _ in current]
    gone = frozenset(row.id for row, matches in current if not matches)
    drawn = Rows.refreshed(rows, ops.deliveries.nodes_for(ctx, scope))
    states = [(row.id, row.seq, phase_of(row, g.now), row.id in gone) for row in rows]
    return render_region(
        "deliveries/_body.html",
        "rows",
        version=(states, 0 if g.actor.tenant else drawn.count_fenced()),
        drawn=drawn,
        gone=gone,
        ids=shown,
        params=filters.to_params(scope),
        names=names_of({row.subscription_id for row in rows}),
    )


@blueprint.get("/_f/deliveries/new")
@requires("viewer")
@in_portal
def new_rows() -> Response:
    """Count the deliveries received since the list was loaded."""
    scope = read_filter()
    news = count_new_rows(scope)
    return render_region(
        "deliveries/list.html", "new_rows", version=news, news=news, params=filters.to_params(scope)
    )

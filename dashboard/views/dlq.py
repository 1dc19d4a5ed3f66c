"""``/dlq``: dead letters, grouped by cause or type, or as a flat list."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Any, Final
from uuid import UUID

from flask import Blueprint, Response, g, request
from sqlalchemy import select

from fencepost import operations as ops
from fencepost.dashboard.auth import requires_role
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.database import current_request_connection
from fencepost.dashboard.db.models import Event, Subscription, db
from fencepost.dashboard.ui import filters
from fencepost.dashboard.ui.counts import FilterMatchCount, count_matching_deliveries
from fencepost.dashboard.ui.dead_groups import (
    ReplayableCountsByHealth,
    arrange_groups_by_cause,
    arrange_types,
    read_displayed_group_hashes,
)
from fencepost.dashboard.ui.export import export_deliveries_as_csv
from fencepost.dashboard.ui.filters import (
    active_filter_chips,
    narrow_to_dead_letters,
    read_delivery_filter,
    url_with_absolute_times,
)
from fencepost.dashboard.ui.htmx import (
    coalesce_identical_requests,
    render_block_or_304,
    render_page_or_fragment,
)
from fencepost.dashboard.ui.lists import (
    count_rows_since_load,
    read_delivery_list_page,
)
from fencepost.dashboard.ui.names import subscription_names_by_id
from fencepost.dashboard.ui.rows import DeliveryListRows
from fencepost.dashboard.ui.search import understand_as_filter
from fencepost.deliveries.dead_letters import DeadGroups
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.places import Place
from fencepost.deliveries.states import State
from fencepost.errors import InvalidInputError
from fencepost.health.diagnosis import HealthDiagnosis
from fencepost.models import MAX_ROWS_COUNTED, MAX_ROWS_SAMPLED, Delivery, Discard
from fencepost.stats.figures import TimeWindow
from fencepost.store.rows import read_database_time
from fencepost.store.statistics.dead_groups import read_last_dlq_entry_time
from fencepost.store.statistics.figures import (
    NO_DURATIONS_OR_DLQ_REASONS,
    read_counters_and_histograms,
)

blueprint = Blueprint("dlq", __name__)

_SHOW_UNGROUPED_QUERY: Final = {"group": "none"}
_BY_TYPE_QUERY: Final = {"group": "type"}
_PAGING_PARAMS: Final = frozenset({"after", "before", "limit"})
_MAX_RUNNING_DISCARDS_SHOWN: Final = 20
RECENT_DEAD_LETTER_WINDOW: Final = timedelta(hours=1)
RECENT_REPLAYS_WINDOW: Final = timedelta(days=7)


@blueprint.get("/dlq")
@requires_role("viewer")
def index() -> Response:
    """Show the dead letters that have not been discarded."""
    # A URL with pagination parameters lists dead letters one by one, because the view that groups
    # them by cause has no pages.
    is_paged = not _PAGING_PARAMS.isdisjoint(request.args)
    default_group = "none" if is_paged else "signature"
    group = request.args.get("group") or default_group
    if group not in {"signature", "type", "none"}:
        raise InvalidInputError("group", "group is one of signature, type, none")
    return _render_flat_list() if group == "none" else _render_grouped_view(group)


def _render_flat_list() -> Response:
    search = understand_as_filter(read_delivery_filter(), is_dlq=True)
    listing = read_delivery_list_page(
        current_request_connection(),
        "dlq.index",
        search,
        is_dlq=True,
        preserved_params=_SHOW_UNGROUPED_QUERY,
    )
    return render_page_or_fragment(
        "dlq/list.html",
        listing=listing,
        search=search,
        obstacles=reasons_not_replayable(listing.rows),
        drawn=DeliveryListRows(listing.rows),
        past=None if listing.rows else read_recent_dlq_activity(),
        left_out=_count_outside_period(search.scope),
        outlook=_read_outlook_if_few(search.scope),
        params=listing.params,
        kept=_SHOW_UNGROUPED_QUERY,
        **_common_template_context(),
        pinned_url=listing.pinned_url,
    )


def _render_grouped_view(group: str) -> Response:
    conn = current_request_connection()
    search = understand_as_filter(_read_list_filter(), is_dlq=True)
    list_filter = search.scope
    read_context = _types_context if group == "type" else _grouped_view_context
    context = read_context(list_filter)
    return render_page_or_fragment(
        "dlq/groups.html",
        search=search,
        **context,
        **_common_template_context(),
        pinned_url=url_with_absolute_times(conn, "dlq.index", list_filter, context["kept"]),
    )


def _grouped_view_context(
    list_filter: DeliveryFilter, before: Sequence[str] = ()
) -> dict[str, Any]:
    """Load the dead letter groups. Those already shown, listed in ``before``, keep their order."""
    grouped, causes = ops.dead_letters.read_groups_and_causes(ctx, list_filter)
    healths = ops.health.read_subscription_health(
        ctx, {row.subscription_id for row in grouped.rows}
    )
    return {
        "causes": causes,
        "healths": {id_: each.health for id_, each in healths.items()},
        "outlook": _read_outlook(list_filter, grouped, healths),
        "chosen": list_filter,
        "dead": narrow_to_dead_letters(list_filter),
        "retrying": replace(list_filter, state=(State.RETRIED,)),
        "grouped": grouped,
        "sections": arrange_groups_by_cause(
            grouped, causes.rows, narrow_to_dead_letters(list_filter), before=before
        ),
        **_filter_context(list_filter, {}, is_empty=not grouped.rows),
    }


def _types_context(list_filter: DeliveryFilter, before: Sequence[str] = ()) -> dict[str, Any]:
    grouped = ops.dead_letters.group_by_type(ctx, list_filter)
    sole_subs = {row.subs[0] for row in grouped.rows if len(row.subs) == 1}
    return {
        "grouped": grouped,
        "types": arrange_types(grouped, before),
        "outlook": _read_outlook_if_few(list_filter),
        "names": subscription_names_by_id(sole_subs, with_tenants=True),
        **_filter_context(list_filter, _BY_TYPE_QUERY, is_empty=not grouped.rows),
    }


def _filter_context(
    list_filter: DeliveryFilter, kept: Mapping[str, str], *, is_empty: bool
) -> dict[str, Any]:
    """Return what both groupings show of the filter. Their links preserve ``kept``."""
    params = list_filter.to_params()
    return {
        "scope": narrow_to_dead_letters(list_filter).to_params(),
        "chips": active_filter_chips(
            "dlq.index", params, subscription_names_by_id(set(list_filter.sub)), kept
        ),
        "past": read_recent_dlq_activity() if is_empty else None,
        "left_out": _count_outside_period(list_filter),
        "params": params,
        "kept": kept,
    }


def _count_outside_period(list_filter: DeliveryFilter) -> FilterMatchCount:
    """Count the dead letters that only the period keeps out of the list."""
    scope = replace(narrow_to_dead_letters(list_filter), since=None, until=None)
    outside = []
    if list_filter.since is not None:
        outside.append(replace(scope, until=list_filter.since))
    if list_filter.until is not None:
        outside.append(replace(scope, since=list_filter.until))
    counts = [count_matching_deliveries(each) for each in outside]
    total = sum(each.count for each in counts)
    is_whole = total <= MAX_ROWS_COUNTED and all(each.is_whole for each in counts)
    return FilterMatchCount(min(total, MAX_ROWS_COUNTED), is_whole)


def _read_outlook(
    list_filter: DeliveryFilter, grouped: DeadGroups, healths: Mapping[UUID, HealthDiagnosis]
) -> ReplayableCountsByHealth:
    """Count what could be replayed. Groups ignore erasures, so a small number is recounted."""
    outlook = ReplayableCountsByHealth.from_groups(grouped, healths)
    if not 0 < outlook.ready <= MAX_ROWS_SAMPLED or grouped.as_of or grouped.newest:
        return outlook
    scope = replace(narrow_to_dead_letters(list_filter), sub=outlook.ready_subs, account=Place.DEAD)
    ready = min(outlook.ready, ops.dead_letters.count_matching_deliveries(ctx, scope))
    return replace(outlook, ready=ready, erased=outlook.ready - ready)


def _read_outlook_if_few(list_filter: DeliveryFilter) -> ReplayableCountsByHealth | None:
    """Count what is ready for a view without groups, unless grouping would slow it down."""
    everything = narrow_to_dead_letters(DeliveryFilter())
    if ops.dead_letters.count_matching_deliveries(ctx, everything) > MAX_ROWS_SAMPLED:
        return None
    grouped = ops.dead_letters.group_by_subscription(ctx, list_filter)
    if grouped.is_cut:
        return None
    subs = {row.subscription_id for row in grouped.rows}
    return _read_outlook(list_filter, grouped, ops.health.read_subscription_health(ctx, subs))


def _common_template_context() -> dict[str, Any]:
    """Return the template context that the grouped view and the flat list share."""
    return {
        "totals": read_dlq_totals(),
        "running": ops.bulk.list_running_actions(ctx, Discard, _MAX_RUNNING_DISCARDS_SHOWN),
        "form": filters.FilterBarForm(filters.read_asked_params(is_dlq=True)),
    }


@blueprint.get("/dlq/export.csv")
@requires_role("viewer")
def export() -> Response:
    """Export the matching dead letters as CSV."""
    return export_deliveries_as_csv(
        narrow_to_dead_letters(_read_list_filter()), name="dead-letters"
    )


@blueprint.get("/_f/dlq/totals")
@requires_role("viewer")
@coalesce_identical_requests
def refresh_totals() -> Response:
    """Refresh the totals in the heading."""
    counts = read_dlq_totals()
    return render_block_or_304("dlq/_page.html", "totals", version=counts, totals=counts)


@blueprint.get("/_f/dlq/groups")
@requires_role("viewer")
@coalesce_identical_requests
def refresh_groups() -> Response:
    """Refresh the groups without reordering the visible ones."""
    before = read_displayed_group_hashes()
    if request.args.get("group") == "type":
        context = _types_context(_read_list_filter(), before)
        return render_block_or_304("dlq/groups.html", "groups", version=context, **context)
    context = _grouped_view_context(_read_list_filter(), before)
    return render_block_or_304(
        "dlq/groups.html",
        "groups",
        version=(
            context["grouped"],
            context["causes"],
            context["healths"],
            context["outlook"],
            context["left_out"],
            before,
        ),
        **context,
    )


@blueprint.get("/_f/dlq/new")
@requires_role("viewer")
def count_new_rows() -> Response:
    """Count the dead letters added since the list was loaded."""
    news = count_rows_since_load(narrow_to_dead_letters(_read_list_filter()))
    params = {**_read_list_filter().to_params(), **_SHOW_UNGROUPED_QUERY}
    return render_block_or_304("dlq/list.html", "new_rows", version=news, news=news, params=params)


def _read_list_filter() -> DeliveryFilter:
    """Parse the list filter, except ``state`` and ``discarded``, which the DLQ page sets itself."""
    return replace(read_delivery_filter(), state=(), discarded=None)


@dataclass(frozen=True, slots=True)
class DlqTotals:
    """The size of the DLQ."""

    count: int  # exact up to MAX_ROWS_COUNTED
    as_of: datetime | None  # when ``count`` was taken, or None if it is current
    latest: int  # dead letters added in the last hour

    @property
    def in_words(self) -> str:
        """The count as text, with "about" or "more than" if it is not exact."""
        if self.as_of is not None:
            return f"about {self.count:,}"
        if self.count > MAX_ROWS_COUNTED:
            return f"more than {MAX_ROWS_COUNTED:,}"
        return f"{self.count:,}"


def read_dlq_totals() -> DlqTotals:
    """Count all dead letters, regardless of the filter."""
    size, as_of = ops.dead_letters.count_dead_letters(ctx)
    recent = narrow_to_dead_letters(DeliveryFilter(since=RECENT_DEAD_LETTER_WINDOW))
    last_hour_count = ops.dead_letters.count_matching_deliveries(ctx, recent) if size else 0
    return DlqTotals(size, as_of, last_hour_count)


@dataclass(frozen=True, slots=True)
class RecentDlqActivity:
    """Recent history, shown when the DLQ is empty."""

    last_at: datetime | None  # when a delivery last entered the DLQ, if known
    replayed: int  # deliveries replayed in the last seven days


def read_recent_dlq_activity() -> RecentDlqActivity:
    """Load the DLQ's recent history from the statistics."""
    conn = current_request_connection()
    now = read_database_time(conn)
    week = read_counters_and_histograms(
        conn,
        TimeWindow(now - RECENT_REPLAYS_WINDOW, now),
        of=NO_DURATIONS_OR_DLQ_REASONS,
        tenant=g.actor.tenant,
    )
    return RecentDlqActivity(read_last_dlq_entry_time(conn, tenant=g.actor.tenant), week.replayed)


def reasons_not_replayable(rows: Collection[Delivery]) -> Mapping[UUID, str]:
    """Return the reason for each delivery that cannot be replayed."""
    removed = _ids_where_column_not_null(
        Subscription, {row.subscription_id for row in rows}, Subscription.removed_at
    )
    erased = _ids_where_column_not_null(Event, {row.event_id for row in rows}, Event.erased_at)
    erasure_reasons = {row.id: "payload erased" for row in rows if row.event_id in erased}
    removal_reasons = {
        row.id: "subscription removed" for row in rows if row.subscription_id in removed
    }
    return erasure_reasons | removal_reasons


def _ids_where_column_not_null(model: Any, ids: Collection[UUID], column: Any) -> set[UUID]:  # noqa: ANN401 - a column
    if not ids:
        return set()
    query = select(model.id).where(model.id.in_(ids), column.is_not(None))
    return set(db.session.scalars(query))

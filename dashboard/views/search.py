"""``/search``: lookup by id, reference, idempotency key or name."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from flask import Blueprint, g, redirect, request, url_for
from werkzeug.wrappers import Response as BaseResponse

from fencepost import operations as ops
from fencepost.dashboard.auth import requires_role
from fencepost.dashboard.context import ctx
from fencepost.dashboard.runtime import process_services
from fencepost.dashboard.ui.htmx import render_page_or_fragment
from fencepost.dashboard.ui.names import parse_path_id
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.errors import InvalidInputError
from fencepost.ids import uuid7_timestamp
from fencepost.store.history.deliveries import (
    MAX_SEARCH_HITS,
    NAME_SEARCH_SCAN_LIMIT,
    SearchHit,
    merge_search_results,
    search_exact_then_substring,
)

blueprint = Blueprint("search", __name__)

_MAX_SEARCH_TEXT_LENGTH: Final = 2_000
_URL_BUILDER_BY_HIT_KIND: Final[Mapping[str, Callable[[SearchHit], str]]] = {
    "delivery": lambda it: url_for("deliveries.show", delivery_id=it.id),
    "event": lambda it: url_for("events.show", event_id=it.id),
    "replay": lambda it: url_for("replays.show", replay_id=it.id),
    "subscription": lambda it: url_for("subscriptions.show", subscription_id=it.id),
    "tenant": lambda it: url_for("tenants.show", tenant=it.id),
    "worker": lambda it: url_for("deliveries.index", worker=it.id),
}


@blueprint.get("/search")
@requires_role("viewer")
def index() -> BaseResponse:
    """List the results. If a complete search has exactly one result, redirect to it."""
    text = request.args.get("q", "").strip()[:_MAX_SEARCH_TEXT_LENGTH]
    start = parse_path_id(request.args["start"], "event") if request.args.get("start") else None
    keyring = process_services().keyring
    is_bound = bool(g.actor.tenant)
    results = merge_search_results(
        ctx.run_on_each_node(
            lambda conn: search_exact_then_substring(
                conn, text, keyring=keyring, is_bound=is_bound, start=start
            )
        )
    )
    hits = results.hits
    may_be_on_away_node = ctx.unreachable_node_names and not any(
        hit.id in text for hit in results.exact
    )
    is_partial = start or results.next_event or results.has_more_names or may_be_on_away_node
    if len(hits) == 1 and not (results.types or is_partial):
        return redirect(_URL_BUILDER_BY_HIT_KIND[hits[0].kind](hits[0]), 303)
    return render_page_or_fragment(
        "search/index.html",
        text=text,
        hits=[(each, _URL_BUILDER_BY_HIT_KIND[each.kind](each)) for each in hits],
        results=results,
        is_continued=start is not None,
        searched_to=results.next_event and uuid7_timestamp(results.next_event),
        maximum=MAX_SEARCH_HITS,
        names_searched=NAME_SEARCH_SCAN_LIMIT,
        types=None if hits else _as_event_type_pattern(text),
        refusal=None if hits else ops.sources.explain_refused_event(ctx, text),
    )


def _as_event_type_pattern(text: str) -> str | None:
    """Return the text as an event type prefix pattern, if that is valid."""
    try:
        return DeliveryFilter.from_params({"type": [f"{text}*"]}).type[0] if text else None
    except InvalidInputError:
        return None

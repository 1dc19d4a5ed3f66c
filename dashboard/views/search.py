"""``/search``: leads to the one thing that a text names, or else to the log."""

from flask import Blueprint, redirect, request, url_for
from werkzeug.wrappers import Response as BaseResponse

from fencepost.dashboard.auth import requires_role
from fencepost.dashboard.ui.search import list_meanings, search_everything, url_of
from fencepost.deliveries.filters import MAX_SEARCH_TEXT_LENGTH, DeliveryFilter

blueprint = Blueprint("search", __name__)

_MAX_PASTED_LENGTH = 2_000


@blueprint.get("/search")
@requires_role("viewer")
def index() -> BaseResponse:
    """Redirect to the only result of a complete search. Whatever has rows leads to the log."""
    pasted = request.args.get("q", "")[:_MAX_PASTED_LENGTH]
    text = " ".join("".join(each if each.isprintable() else " " for each in pasted).split())
    results = search_everything(text)
    hits = results.hits
    start = request.args.get("start") or None
    is_partial = start or results.next_event or results.has_more_names
    q = text[:MAX_SEARCH_TEXT_LENGTH] or None
    if len(hits) == 1 and not (results.types or is_partial):
        (hit,) = hits
        is_by_key = hit.kind == "event" and hit.id[:8] not in text.lower()
        may_be_filter = hit.kind == "tenant" or (
            hit.id != text and list_meanings(DeliveryFilter(q=q))
        )
        if not (is_by_key or may_be_filter):
            return redirect(url_of(hit), 303)
    return redirect(url_for("deliveries.index", q=q, start=start), 303)

"""``/search``: lookup by id, reference, idempotency key or name."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from flask import Blueprint, redirect, request, url_for
from werkzeug.wrappers import Response as BaseResponse

from fencepost.dashboard.auth import requires
from fencepost.dashboard.database import connection
from fencepost.dashboard.htmx import render
from fencepost.dashboard.runtime import runtime
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.errors import InvalidInputError
from fencepost.store.deliveries import Found, look_up

blueprint = Blueprint("search", __name__)

_LONGEST: Final = 2_000
_PAGES: Final[Mapping[str, Callable[[Found], str]]] = {
    "delivery": lambda it: url_for("deliveries.show", delivery_id=it.id),
    "event": lambda it: url_for("events.show", event_id=it.id),
    "replay": lambda it: url_for("replays.show", replay_id=it.id),
    "subscription": lambda it: url_for("subscriptions.show", subscription_id=it.id),
    "tenant": lambda it: url_for("tenants.show", tenant=it.id),
    "worker": lambda it: url_for("deliveries.index", worker=it.id),
}


@blueprint.get("/search")
@requires("viewer")
def index() -> BaseResponse:
    """Redirect to the only result, or list the results."""
    text = request.args.get("q", "").strip()[:_LONGEST]
    results = look_up(connection(), text, keyring=runtime().keyring)
    if len(results) == 1:
        return redirect(_PAGES[results[0].kind](results[0]), 303)
    return render(
        "search/index.html",
        text=text,
        hits=[(each, _PAGES[each.kind](each)) for each in results],
        types=None if results else _as_types(text),
    )


def _as_types(text: str) -> str | None:
    """Return the text as an event type prefix pattern, if that is valid."""
    try:
        return DeliveryFilter.from_params({"type": [f"{text}*"]}).type[0] if text else None
    except InvalidInputError:
        return None

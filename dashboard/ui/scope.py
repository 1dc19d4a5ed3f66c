"""The scope: the tenant, subscription and period that stay as one moves between the main pages."""

from typing import Any, Final
from urllib.parse import urlencode

from flask import g, request

from fencepost.dashboard.runtime import is_portal_request
from fencepost.dashboard.ui.window import SINCE_LAST_SUCCESS_CHOICE

_PAGES: Final = frozenset(
    {"overview.index", "incidents.index", "deliveries.index", "dlq.index", "replays.index"}
)
_DETAIL_PAGES: Final = frozenset(
    {"deliveries.show", "events.show", "incidents.show", "subscriptions.show"}
)
"""They show one thing, and pass the scope on."""
_BLUEPRINTS: Final = frozenset({"overview", "incidents", "deliveries", "dlq"})
_PARAMS: Final = ("tenant", "sub", "from", "to")
NOTHING_PICKED: Final = "none"
_CURSORS: Final = ("after", "before")


def has_scope(endpoint: str | None) -> bool:
    """Return whether a page is filtered by the scope."""
    return endpoint in _PAGES and not is_portal_request()


def keeps_scope() -> bool:
    """Return whether this request is for such a page, for a detail page, or for a part of one."""
    is_of_subscription = "subscription_id" in (request.view_args or {})
    is_page = request.endpoint in _PAGES or request.endpoint in _DETAIL_PAGES
    is_part = request.blueprint in _BLUEPRINTS or is_of_subscription
    return (is_page or is_part) and not is_portal_request()


def read_scope() -> dict[str, Any]:
    """Return this request's scope. If a link chose the period, ``picked`` has the person's own."""
    if "scope" not in g:
        given = {name: request.args.getlist(name) for name in _PARAMS if keeps_scope()}
        if given and (request.args.get("counted") or "picked" in request.args):
            picked = [each for each in request.args.getlist("picked") if each != NOTHING_PICKED]
            given |= {"from": picked[:1], "to": picked[1:]}
        g.scope = {name: each[0] for name, each in given.items() if len(each) == 1 and each[0]}
    return dict(g.scope)


def pass_scope_on(endpoint: str, values: dict[str, Any]) -> None:
    """Add the scope to a link to a detail page, and ``picked`` to a link that chooses a period."""
    if endpoint in _DETAIL_PAGES and request:
        scope = read_scope()
        if "from" in values:
            scope.pop("to", None)
        values |= scope | values
    elif endpoint == "deliveries.index" and request and _chooses_period(values):
        scope = read_scope()
        if "from" in scope:
            values["picked"] = [scope["from"], scope.get("to")]
        elif not values.get("counted"):
            values["picked"] = NOTHING_PICKED


def _chooses_period(values: dict[str, Any]) -> bool:
    """Return whether a link has the period of a figure or an outage, or keeps such a period."""
    is_kept = "picked" in request.args and values.get("from") == request.args.getlist("from")
    is_of_outage = values.get("from") == SINCE_LAST_SUCCESS_CHOICE or "picked" in values
    return bool(values.get("counted")) or is_kept or is_of_outage


def url_without_scope() -> str:
    """Return this page's address with its other filters alone."""
    dropped = (*_PARAMS, *_CURSORS, "picked", "open")
    others = {name: values for name, values in request.args.lists() if name not in dropped}
    return f"{request.script_root}{request.path}?{urlencode(others, doseq=True)}".rstrip("?")

"""The scope: the tenant, subscription and period that stay as one moves between the main pages."""

from typing import Any, Final
from urllib.parse import parse_qsl, urlencode

from flask import g, request
from werkzeug.datastructures import MultiDict

from fencepost.dashboard.runtime import is_portal_request
from fencepost.dashboard.ui.window import NOTHING_PICKED, SINCE_LAST_SUCCESS_CHOICE
from fencepost.events import TENANT_WILDCARD

_PARAMS: Final = ("tenant", "sub", "from", "to")
_PAGES: Final = frozenset(
    f"{name}.index"
    for name in ("overview", "incidents", "deliveries", "dlq", "replays", "subscriptions")
)
_IGNORED_PARAMS_BY_PAGE: Final = {
    "tenants.index": ("tenant", "sub"),
    "event_types.index": _PARAMS,
    "workers.index": _PARAMS,
    "sources.index": _PARAMS,
    "audit.index": ("tenant", "sub"),
}
"""The sidebar's other pages, with the part of the scope that each only passes on."""
_DETAIL_PAGES: Final = frozenset(
    {"deliveries.show", "events.show", "incidents.show", "subscriptions.show"}
)
"""They show one thing, and pass the scope on."""
_BLUEPRINTS: Final = frozenset(
    {"overview", "incidents", "deliveries", "dlq", "events", "subscriptions", "tenants", "workers"}
)
_CURSORS: Final = ("after", "before")


def has_scope(endpoint: str | None) -> bool:
    """Return whether a page is filtered by the scope."""
    return endpoint in _PAGES and not is_portal_request()


def read_scope() -> dict[str, Any]:
    """Return the page's scope. If a link chose the period, ``picked`` has the person's own."""
    if "scope" not in g:
        args = _read_page_query()
        given = {name: args.getlist(name) for name in _PARAMS}
        if args.get("counted") or "picked" in args:
            picked = ["" if each == NOTHING_PICKED else each for each in args.getlist("picked")]
            given |= {"from": picked[:1], "to": picked[1:]}
        single = {name: each[0] for name, each in given.items() if len(each) == 1}
        g.scope = {name: each for name, each in single.items() if each not in {"", TENANT_WILDCARD}}
    return dict(g.scope)


def read_ignored_scope(endpoint: str | None) -> dict[str, Any]:
    """Return the part of the scope that does not filter a page, and that the page passes on."""
    names = _IGNORED_PARAMS_BY_PAGE.get(endpoint or "", ())
    return {name: value for name, value in read_scope().items() if name in names}


def _read_page_query() -> MultiDict[str, str]:
    """Return the query of the page's address, also when only a part of the page is asked for."""
    is_main_page = request.endpoint in _PAGES or request.endpoint in _IGNORED_PARAMS_BY_PAGE
    if is_portal_request() or not (is_main_page or request.blueprint in _BLUEPRINTS):
        return MultiDict()
    if request.path.startswith("/_f/") and (page := request.headers.get("HX-Current-URL")):
        return MultiDict(parse_qsl(page.partition("#")[0].partition("?")[2]))
    return request.args


def pass_scope_on(endpoint: str, values: dict[str, Any]) -> None:
    """Add the scope to a link whose page passes it on, and ``picked`` if it chooses a period."""
    if endpoint in _DETAIL_PAGES and request:
        scope = read_scope()
        if "from" in values:
            scope.pop("to", None)
        values |= scope | values
    elif endpoint in _IGNORED_PARAMS_BY_PAGE and request:
        values |= read_ignored_scope(endpoint)
    elif endpoint == "deliveries.index" and request and _chooses_period(values):
        scope = read_scope()
        if "from" in scope or "to" in scope:
            values["picked"] = [scope.get("from", NOTHING_PICKED), scope.get("to")]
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

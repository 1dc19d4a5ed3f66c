"""Render a whole page, or only the block that htmx requests, from the same URL."""

import hashlib
import hmac
from collections.abc import Callable
from functools import wraps
from typing import Any, Final
from urllib.parse import unquote, urlsplit

from flask import (
    Response,
    current_app,
    g,
    get_template_attribute,
    make_response,
    redirect,
    render_template,
    request,
)
from itsdangerous import want_bytes
from werkzeug.wrappers import Response as BaseResponse

from fencepost.dashboard.access.cookies import read_session_cookie
from fencepost.dashboard.db.database import current_request_connection
from fencepost.dashboard.db.models import db
from fencepost.dashboard.runtime import process_services
from fencepost.dashboard.ui import layout, scope, zones
from fencepost.store.rows import read_database_time

VARY_HEADER_VALUE: Final = "HX-Request, HX-Target, Cookie"
"""Varying on htmx's headers keeps caches from serving a fragment in place of a whole page."""

_ETAG_LENGTH: Final = 24
_BLANK_CSRF_INPUT_HTML: Final = b'<input type="hidden" name="csrf_token" value="">'


def is_htmx_fragment_request() -> bool:
    """Return whether htmx sent the request, which then gets errors as plain text."""
    return request.headers.get("HX-Request") == "true"


def swap_target_element_id() -> str | None:
    """Return the id of the element to swap, if any. htmx 4 sends it as ``div#results``."""
    if not is_htmx_fragment_request():
        return None
    return unquote(request.headers.get("HX-Target", "").partition("#")[2]) or None


def render_page_or_fragment(template: str, *, status: int = 200, **context: Any) -> Response:  # noqa: ANN401
    """Render the target's block (``new_rows`` for ``div#new-rows``) if any, or the whole page."""
    block = (swap_target_element_id() or "").replace("-", "_")
    context["in_dialog"] = block == "modal_body"
    page = current_app.jinja_env.get_template(template)
    if block and block in page.blocks:
        response = make_response(_render_template_block(template, block, context), status)
    else:
        response = make_response(render_template(template, **context), status)
    response.headers["Vary"] = VARY_HEADER_VALUE
    return response


def render_block_or_304(
    template: str,
    block: str,
    *,
    version: object,
    **context: Any,  # noqa: ANN401
) -> Response:
    """Render a self-refreshing block, or return 304 if the browser has this ``version`` of it.

    ``version`` need not cover the reader's login, rights or preferences.
    """
    build = current_app.extensions["fencepost_assets"].build
    etag_inputs = (build, _describe_audience(), version)
    tag = hashlib.sha256(repr(etag_inputs).encode()).hexdigest()[:_ETAG_LENGTH]
    if not g.get("is_shared"):
        tag = _bind_etag_to_login(tag)
    if not g.get("is_shared") and request.if_none_match.contains_weak(tag):
        response = make_response("", 304)
    else:
        response = make_response(_render_template_block(template, block, context))
    response.set_etag(tag, weak=True)
    response.headers["Cache-Control"] = "private, no-cache"
    response.headers["Vary"] = VARY_HEADER_VALUE
    return response


def coalesce_identical_requests(view: Callable[..., Response]) -> Callable[..., Response]:
    """Render a fragment once for concurrent requests with the same rights and preferences.

    The fragment must not contain anything specific to a user, except the CSRF field of its forms.
    """

    @wraps(view)
    def wrapper(**values: str) -> Response:
        def render_once() -> Response:
            g.now = read_database_time(current_request_connection())
            g.is_shared = True
            try:
                return view(**values)
            finally:
                g.is_shared = False

        # Free the connection before waiting for the response, which concurrent requests share.
        db.session.close()
        key = (request.url, _describe_audience())
        rendered = process_services().coalescer.run_or_join(key, render_once)
        response = Response(rendered.data, rendered.status, rendered.headers)
        if _BLANK_CSRF_INPUT_HTML in rendered.data:
            field = get_template_attribute("_ui.html", "token")()
            response.data = rendered.data.replace(_BLANK_CSRF_INPUT_HTML, field.encode())
        if shared_tag := response.get_etag()[0]:
            response.set_etag(_bind_etag_to_login(shared_tag), weak=True)
        response.make_conditional(request.environ)
        return response

    return wrapper


def redirect_after_post(url: str) -> BaseResponse:
    """Redirect after a POST, with or without htmx."""
    if is_htmx_fragment_request():
        return Response(status=204, headers={"HX-Redirect": url, "Vary": VARY_HEADER_VALUE})
    return redirect(url, 303)


def _describe_audience() -> tuple[object, ...]:
    """Return what a fragment may depend on, apart from its URL, its data and the login."""
    return (
        g.actor.tenant,
        g.actor.role,
        g.actor.is_customer,
        str(zones.request_time_zone()),
        *scope.read_scope().items(),  # its links pass it on
        *layout.current_preferences().values(),
    )


def _bind_etag_to_login(tag: str) -> str:
    """Return an ETag that holds only as long as the CSRF token in a fragment's forms does.

    Browsers keep their cache across logins, and offer its ETags although the cookie has changed.
    The token depends on the session's cookie and on the key that signs it.
    """
    tag_and_login = repr((tag, read_session_cookie())).encode()
    key = want_bytes(current_app.config["SECRET_KEY"])
    return hmac.digest(key, tag_and_login, "sha256").hex()[:_ETAG_LENGTH]


def _render_template_block(template: str, block: str, context: dict[str, Any]) -> str:
    page = current_app.jinja_env.get_template(template)
    values = dict(context)
    current_app.update_template_context(values)
    return "".join(page.blocks[block](page.new_context(values)))


def current_browser_url() -> str:
    """Return the path and query of the page from which htmx sent this request."""
    parts = urlsplit(request.headers.get("HX-Current-URL", ""))
    return f"{parts.path}?{parts.query}" if parts.query else parts.path

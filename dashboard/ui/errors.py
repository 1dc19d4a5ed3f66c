"""Error pages and login redirects. Users never see a traceback."""

import logging
import posixpath
import re
import secrets
from contextlib import suppress
from typing import Final
from urllib.parse import unquote, urlsplit

import psycopg
from flask import Flask, Response, g, make_response, render_template, request, url_for
from sqlalchemy.exc import DBAPIError, SQLAlchemyError
from werkzeug.exceptions import HTTPException, SecurityError

from fencepost.dashboard import auth
from fencepost.dashboard.access import cookies, disclosure
from fencepost.dashboard.db.database import (
    StatementTimeoutError,
    explain_missing_migration,
    translate_db_error,
)
from fencepost.dashboard.db.models import db
from fencepost.dashboard.runtime import is_path_under, is_portal_request, reword_for_portal
from fencepost.dashboard.ui import layout, window
from fencepost.dashboard.ui.htmx import (
    VARY_HEADER_VALUE,
    current_browser_url,
    is_htmx_fragment_request,
)
from fencepost.errors import (
    ConflictError,
    DatabaseUnavailableError,
    FencepostError,
    ForbiddenError,
    InvalidInputError,
    KeyUnavailableError,
    NotFoundError,
    OverloadedError,
    RateLimitedError,
    SchemaError,
)
from fencepost.text import escape_multiline_text

log = logging.getLogger(__name__)

_PLAIN_TEXT_HEADERS: Final = {"Content-Type": "text/plain; charset=utf-8"}

_SPACE_OR_CONTROL_PATTERN: Final = re.compile(r"[\x00-\x20\x7f]")
_PASSWORD_FIELDS: Final = ("password", "current", "secret")
_TITLES_BY_STATUS: Final = {
    400: "Bad request",
    401: "Log in first",
    403: "Not allowed",
    404: "Not found",
    405: "Method not allowed",
    409: "Conflict with the current state",
    413: "Too large",
    422: "Invalid input",
    429: "Too many requests",
    500: "Internal error",
    503: "Not available right now",
}
_PORTAL_MESSAGES_BY_STATUS: Final = {
    404: "There is nothing at this address. It may have been removed.",
    503: "Try again in a moment. If you were searching, pick an endpoint or a shorter time.",
}
"""Generic messages for the portal, because an error's own message may reveal internal details."""
_STATUS_BY_ERROR: Final[tuple[tuple[type[FencepostError], int], ...]] = (
    (ForbiddenError, 403),
    (NotFoundError, 404),
    (ConflictError, 409),
    (InvalidInputError, 422),
    (RateLimitedError, 429),
    (DatabaseUnavailableError, 503),
    (SchemaError, 503),
    (KeyUnavailableError, 503),
    (OverloadedError, 503),
)


def init_app(app: Flask) -> None:
    """Register the error handlers."""
    app.register_error_handler(HTTPException, _handle_http_error)
    app.register_error_handler(FencepostError, _handle_fencepost_error)
    app.register_error_handler(psycopg.Error, _handle_database_error)
    app.register_error_handler(SQLAlchemyError, _handle_database_error)
    app.register_error_handler(Exception, _handle_unexpected_error)


def http_status_for_error(error: FencepostError) -> int:
    """Return the HTTP status for a Fencepost error."""
    return next((status for kind, status in _STATUS_BY_ERROR if isinstance(error, kind)), 500)


def error_page_response(status: int, message: str, *, field: str | None = None) -> Response:
    """Return an error page, or plain text for htmx. ``field`` names the invalid parameter."""
    if status == 401:  # noqa: PLR2004
        if is_portal_request() and not is_htmx_fragment_request():
            return portal_logged_out_page("out", 401)
        if is_portal_request() or _wants_html_page():
            return _redirect_to_login()
        return _unauthorized_response()
    if is_portal_request():
        message = _PORTAL_MESSAGES_BY_STATUS.get(status) or reword_for_portal(message)
    if is_htmx_fragment_request():
        response = make_response(escape_multiline_text(message), status, _PLAIN_TEXT_HEADERS)
    else:
        page = render_template(
            "errors/error.html",
            title=_TITLES_BY_STATUS.get(status, "That did not work"),
            status=status,
            message=message,
            field=field,
            nav=_error_page_navigation(status),
            # On a 503 the session is not looked up, so show the page as if the user were logged in
            # whenever there is a session cookie.
            is_known=status == 503 and bool(cookies.read_session_cookie()),  # noqa: PLR2004
            kept=_params_except_time_range(field),
            unsent=_fields_to_send_again(status),
            retries=status == 503 and request.method == "GET",  # noqa: PLR2004
        )
        response = make_response(page, status)
    response.headers["Vary"] = VARY_HEADER_VALUE
    if status == 503:  # noqa: PLR2004
        response.headers["Retry-After"] = "5"
    return response


def _error_page_navigation(status: int) -> dict[str, object]:
    """Return an error page's navigation data, looking up the user if that has not happened yet.

    A 429 or 503 skips the lookup, which would add to the load.
    """
    data: dict[str, object] = {
        "has_selectable_tenants": False,
        "holds": (),
        "database_environment_mismatch": None,
    }
    if status not in {429, 503}:
        with suppress(FencepostError, psycopg.Error, SQLAlchemyError):
            if actor := g.get("actor") or auth.actor_from_session():
                g.actor = actor
                nav = layout.NavigationBarData()
                data = {
                    "has_selectable_tenants": nav.has_selectable_tenants,
                    "holds": nav.holds,
                    "database_environment_mismatch": nav.database_environment_mismatch,
                }
    return data


def _fields_to_send_again(status: int) -> list[tuple[str, str]]:
    """Return the fields of a form that may work in a moment, unless it has a password or a file."""
    if request.method != "POST" or status not in {429, 503}:
        return []
    with suppress(HTTPException):  # the body may be too large, or cut off
        if not any(request.files.values()) and not any(map(request.form.get, _PASSWORD_FIELDS)):
            return list(request.form.items(multi=True))
    return []


def _params_except_time_range(field: str | None) -> list[tuple[str, str]] | None:
    """Return the other query parameters if From or To is invalid, for a form that corrects them."""
    if field not in {"from", "to"} or request.method != "GET":
        return None
    dropped = {*window.TIME_RANGE_FIELDS, "after", "before"}
    return [pair for pair in request.args.items(multi=True) if pair[0] not in dropped]


def portal_logged_out_page(state: str, status: int = 200, **context: object) -> Response:
    """Return the portal's page for a customer who is not logged in."""
    return make_response(render_template("session/portal.html", state=state, **context), status)


def _wants_html_page() -> bool:
    """Return whether a browser wants a page, as opposed to a metrics scraper or event stream."""
    wants_page = "text/html" in request.headers.get("Accept", "text/html")
    return wants_page and "Authorization" not in request.headers


def _unauthorized_response() -> Response:
    headers = {**_PLAIN_TEXT_HEADERS, "WWW-Authenticate": "Bearer"}
    return make_response("Log in, or send a valid token.\n", 401, headers)


def _redirect_to_login() -> Response:
    status, header = (401, "HX-Redirect") if is_htmx_fragment_request() else (302, "Location")
    return make_response("", status, {header: login_url(), "Vary": VARY_HEADER_VALUE})


def _handle_http_error(error: HTTPException) -> Response:
    # Answer an untrusted host in plain text: the error page needs url_for(), which would fail.
    if isinstance(error, SecurityError):
        return make_response(f"{disclosure.UNTRUSTED_HOST_MESSAGE}\n", 400, _PLAIN_TEXT_HEADERS)
    status = error.code or 500
    if status < 400:  # noqa: PLR2004  # a redirect that Flask raises
        return make_response(error.get_response())
    response = error_page_response(status, error.description or "")
    for name, value in error.get_headers():
        if name.lower() in {"allow", "retry-after"}:
            response.headers[name] = value
    return response


def _handle_fencepost_error(error: FencepostError) -> Response:
    status = http_status_for_error(error)
    if status == 500:  # noqa: PLR2004
        return _handle_unexpected_error(error)
    message = disclosure.disclosable_error_message(error)
    if isinstance(error, DatabaseUnavailableError) and not isinstance(error, StatementTimeoutError):
        db.session().invalidate()  # discard the connection: SQLAlchemy may not know it is dead
        g.pop("actor", None)
    field = error.field if isinstance(error, InvalidInputError) else None
    response = error_page_response(status, message, field=field)
    if isinstance(error, RateLimitedError):
        response.headers["Retry-After"] = str(error.retry_after)
    return response


def _handle_database_error(error: Exception) -> Response:
    translated = translate_db_error(error) or explain_missing_migration(error)
    if isinstance(translated, FencepostError):
        return _handle_fencepost_error(translated)
    cause = error.orig if isinstance(error, DBAPIError) else error
    if isinstance(cause, psycopg.errors.ReadOnlySqlTransaction):
        return error_page_response(503, "The database is read-only right now.")
    if isinstance(cause, psycopg.OperationalError):  # lock timeout or deadlock; a retry may work
        return error_page_response(503, "The database is busy with the same rows; try again.")
    return _handle_unexpected_error(error)


def _handle_unexpected_error(error: Exception) -> Response:
    """Log the traceback under a random id, and show the user only that id."""
    error_id = secrets.token_hex(4)
    log.error("web.defect incident=%s path=%s", error_id, request.path, exc_info=error)
    return error_page_response(500, f"An unexpected error occurred. It was logged as {error_id}.")


def home_page_path() -> str:
    """Return the first page after a login."""
    return "/subscriptions" if is_portal_request() else "/overview"


def safe_redirect_path(target: str | None, root: str = "") -> str:
    """Return ``target`` if it is a dashboard path below ``root``, otherwise the home page.

    Checking the host is not enough: ``////evil.example`` has none, but Werkzeug redirects to it as
    ``//evil.example``.
    """
    home = root + home_page_path()
    if target is None or not target.startswith("/") or target[1:2] in {"/", "\\"}:
        return home
    if "\\" in target or _SPACE_OR_CONTROL_PATTERN.search(target):
        return home
    try:
        parts = urlsplit(target)
    except ValueError:
        return home
    is_ours = is_path_under(posixpath.normpath(unquote(parts.path)), root)
    if parts.scheme or parts.netloc or not is_ours:
        return home
    return target


def login_url() -> str:
    """Return a login URL that leads back to the current page, never to a fragment or a POST."""
    root = request.script_root
    if "HX-Current-URL" in request.headers:
        return_path = current_browser_url()
    elif request.method == "GET":
        return_path = auth.current_page_url()
    else:
        return_path = root + home_page_path()
    target = safe_redirect_path(return_path, root)
    is_home = target == root + home_page_path()
    return url_for("session.login_form", next=None if is_home else target)

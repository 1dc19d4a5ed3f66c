"""CSRF protection, security headers, trusted hosts and reverse proxies."""

import hashlib
import hmac
import re
import socket
from collections.abc import Callable, Iterable
from typing import Final
from urllib.parse import urlsplit
from wsgiref.types import StartResponse, WSGIEnvironment

from flask import Flask, Response, g, request, request_finished, session
from flask.sessions import SecureCookieSessionInterface
from flask_wtf.csrf import CSRFError, CSRFProtect, generate_csrf, validate_csrf
from werkzeug.exceptions import Forbidden, SecurityError
from werkzeug.middleware.proxy_fix import ProxyFix
from werkzeug.sansio.utils import host_is_trusted

from fencepost.access.identities import SESSION_LIFETIME_SECONDS
from fencepost.dashboard import auth
from fencepost.dashboard.access import cookies, tabs
from fencepost.dashboard.runtime import (
    PORTAL_PATH,
    add_webkit_fallback_cookies,
    is_path_under,
    is_portal_request,
    is_public_docs_request,
    login_cookie_attributes,
    prefixed_cookie_name,
    process_services,
)
from fencepost.dashboard.ui.branding import external_logo_url_origin
from fencepost.dashboard.ui.errors import error_page_response, portal_logged_out_page
from fencepost.dashboard.ui.htmx import is_htmx_fragment_request

csrf_protection = CSRFProtect()

_SAFE_METHODS: Final = frozenset({"GET", "HEAD", "OPTIONS"})
_ALLOWED_FETCH_SITES: Final = frozenset({"same-origin", "none"})
_VALID_PROXY_PREFIX_PATTERN: Final = re.compile(r"(/(?!\.\.?(/|$))[\w.~:@+=-]+)+", re.ASCII)
"""A path that needs no quoting in a link or a cookie, and cannot name another site."""
CONTENT_SECURITY_POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:;"
    " connect-src 'self'; font-src 'self'; form-action 'self'; base-uri 'none';"
    " frame-ancestors 'none'"
)


class CsrfSessionInterface(SecureCookieSessionInterface):
    """The signed cookie that CSRF tokens are checked against. It is separate from the login."""

    def get_cookie_name(self, app: Flask) -> str:  # noqa: ARG002
        """Add ``__Host-`` or ``__Secure-`` over TLS only, as browsers reject both over HTTP."""
        return prefixed_cookie_name("form")

    def get_cookie_secure(self, app: Flask) -> bool:  # noqa: ARG002
        """Set ``Secure`` like the login cookie."""
        return bool(login_cookie_attributes()["secure"])

    def get_cookie_samesite(self, app: Flask) -> str:  # noqa: ARG002
        """Set ``SameSite`` like the login cookie."""
        return str(login_cookie_attributes()["samesite"])

    def get_cookie_partitioned(self, app: Flask) -> bool:  # noqa: ARG002
        """Set ``Partitioned`` like the login cookie."""
        return bool(login_cookie_attributes()["partitioned"])

    def get_cookie_path(self, app: Flask) -> str:  # noqa: ARG002
        """Set ``Path`` like the login cookie."""
        return str(login_cookie_attributes()["path"])


def install_csrf_protection(app: Flask) -> None:
    """Check the origin and then the CSRF token of every request that changes something."""
    app.session_interface = CsrfSessionInterface()
    app.config.update(
        SESSION_COOKIE_HTTPONLY=True,
        WTF_CSRF_CHECK_DEFAULT=False,  # _check_csrf_token checks the token instead of Flask-WTF
        WTF_CSRF_TIME_LIMIT=SESSION_LIFETIME_SECONDS,  # a CSRF token lasts as long as a login
        WTF_CSRF_SSL_STRICT=False,  # skip the Referer check: refuse_foreign_origins is stricter
    )
    app.before_request(refuse_foreign_origins)
    csrf_protection.init_app(app)
    app.jinja_env.globals["csrf_token"] = _get_or_create_csrf_token
    app.context_processor(lambda: {"csrf_token": _get_or_create_csrf_token})
    app.before_request(_check_csrf_token)
    app.register_error_handler(CSRFError, csrf_failure_response)


def refuse_foreign_origins() -> None:
    """Reject writes from another site or an opaque origin with 403.

    A request without ``Sec-Fetch-Site`` and ``Origin`` is not from a browser. It passes this check,
    but still needs a CSRF token.
    """
    if request.method in _SAFE_METHODS or request.blueprint == "api":
        return  # CSRF cannot affect the API, which takes tokens and ignores cookies
    site = request.headers.get("Sec-Fetch-Site")
    origin = request.headers.get("Origin")
    if site is not None and site not in _ALLOWED_FETCH_SITES:
        raise Forbidden("This came from another site.")
    if origin is not None and not _is_same_origin(origin):
        raise Forbidden("This came from another site.")


def _is_same_origin(origin: str) -> bool:
    theirs = urlsplit(origin)
    ours = urlsplit(request.host_url)
    return (theirs.scheme, theirs.netloc) == (ours.scheme, ours.netloc)


def _get_or_create_csrf_token() -> str:
    if is_portal_request():
        return tabs.current_csrf_token() or str(generate_csrf())
    # Reuse the token that Flask-WTF cached in g: a page may have a hundred forms.
    if "csrf_token" in g:
        return str(g.csrf_token)
    # Derive the CSRF token from the session cookie, so that tabs restored at once all agree on it.
    if cookie := cookies.read_session_cookie():
        session.setdefault("csrf_token", hashlib.sha256(f"form {cookie}".encode()).hexdigest())
    return str(generate_csrf())


def _check_csrf_token() -> None:
    """Refuse writes without a valid CSRF token, and htmx reads from a page of another login."""
    if request.endpoint is None or request.blueprint == "api":
        return
    if _is_redeeming_portal_link():
        # A portal link is itself secret, so only check that cookies work. A CSRF check would fail
        # when several portal iframes load at once and overwrite each other's CSRF cookie.
        if not session or cookies.browser_rejected_test_cookie():
            raise CSRFError
        return
    token = request.headers.get("X-CSRF-Token", "")
    if request.method not in _SAFE_METHODS:
        token = request.form.get("csrf_token") or token or request.headers.get("X-CSRFToken", "")
    elif not (token and is_htmx_fragment_request()):
        return
    login_token = tabs.current_csrf_token() if is_portal_request() else None
    if login_token is None or not hmac.compare_digest(
        login_token.encode(), token.encode(errors="replace")
    ):
        try:
            validate_csrf(token)
        except ValueError as error:
            raise CSRFError from error


def _is_redeeming_portal_link() -> bool:
    return (
        is_portal_request()
        and request.endpoint == "session.log_in_by_link"
        and request.method == "POST"
    )


def csrf_failure_response(_error: CSRFError) -> Response:
    """Respond to a request whose CSRF token is missing, or belongs to another login."""
    if _is_redeeming_portal_link():
        return portal_logged_out_page("blocked", 403, link=auth.current_page_url())
    if is_portal_request() or request.method in _SAFE_METHODS:
        return error_page_response(
            403, "This page is from an earlier login, so nothing changed. Reload it."
        )
    return error_page_response(
        403, "This form is out of date, so nothing changed. Go back and reload it."
    )


def install_security_headers(app: Flask) -> None:
    """Add security headers to every response, including errors."""
    app.after_request(_add_security_headers)
    # Use request_finished: unlike after_request, it fires after Flask has set the CSRF cookie.
    request_finished.connect(add_webkit_fallback_cookies, app)


def _content_security_policy() -> str:
    policy = CONTENT_SECURITY_POLICY
    settings = process_services().settings
    if is_portal_request() and settings.portal_origins:
        policy = policy.removesuffix("'none'") + " ".join(settings.portal_origins)
    if is_portal_request() and (origin := external_logo_url_origin(settings)):
        policy = policy.replace("img-src", f"img-src {origin}")
    return policy


def _add_security_headers(response: Response) -> Response:
    response.headers["Content-Security-Policy"] = _content_security_policy()
    response.headers["X-Content-Type-Options"] = "nosniff"
    response.headers["Referrer-Policy"] = "same-origin"
    if not is_public_docs_request():
        response.headers["X-Robots-Tag"] = "noindex"
    if request.is_secure:
        # Send the opener policy only over TLS: over HTTP, browsers ignore it and warn on each page.
        response.headers["Cross-Origin-Opener-Policy"] = "same-origin"
        response.headers["Strict-Transport-Security"] = "max-age=31536000"
    # Forbid caching by default, as pages are private. htmx fragments and static files set their own
    # Cache-Control.
    response.headers.setdefault("Cache-Control", "no-store")
    return response


def install_trusted_host_check(app: Flask, trusted: tuple[str, ...]) -> None:
    """Reject untrusted hosts. IPv6 addresses go in brackets; a leading dot includes subdomains.

    Flask's TRUSTED_HOSTS cuts names at the first colon, so it cannot handle IPv6 addresses.
    """
    addresses = {name.lower() for name in trusted if name.startswith("[")}
    names = [name for name in trusted if not name.startswith("[")]

    @app.before_request
    def refuse_untrusted_host() -> None:
        if _is_probe_or_scrape():
            return
        host = request.host
        is_address = re.sub(r":\d+$", "", host).lower() in addresses
        # Guard against an empty list of names, which Werkzeug takes to mean "trust any host".
        if not is_address and not (names and host_is_trusted(host, names)):
            raise SecurityError(f"host {host!r} is not trusted")


def _is_probe_or_scrape() -> bool:
    """Return whether a load balancer or Prometheus may be calling, by this machine's address.

    The host check protects cookies and links. These requests use no cookie, and get no link.
    """
    if is_portal_request():
        return False
    if request.endpoint == "health.metrics":
        return "Authorization" in request.headers
    return request.endpoint in auth.PROBE_ROUTES


def mount_portal(app: Flask, cookie_prefix: Callable[[], str]) -> None:
    """Serve the application a second time below ``/portal``, where ``url_for`` then points."""
    inner = app.wsgi_app

    def portal_middleware(
        environ: WSGIEnvironment, start_response: StartResponse
    ) -> Iterable[bytes]:
        if is_path_under(environ.get("PATH_INFO", ""), PORTAL_PATH):
            environ = tabs.mount_session_url_prefix(environ, cookie_prefix())
        return inner(environ, start_response)

    app.wsgi_app = portal_middleware  # type: ignore[method-assign]


def trust_proxies(app: Flask, hops: int) -> None:
    """Take the client's address, scheme, host and path prefix from ``X-Forwarded-*`` headers.

    The prefix is validated here, because ProxyFix accepts any value, and a proxy that does not set
    ``X-Forwarded-Prefix`` passes on the client's value.
    """
    inner = ProxyFix(app.wsgi_app, x_for=hops, x_proto=1, x_host=hops)

    def outermost(values: str) -> str:
        """Proxies usually set a scheme or a prefix once, so there may be fewer than ``hops``."""
        return values.split(",")[-hops:][0].strip()

    def apply_forwarded_prefix(
        environ: WSGIEnvironment, start_response: StartResponse
    ) -> Iterable[bytes]:
        if scheme := outermost(environ.get("HTTP_X_FORWARDED_PROTO", "")):
            environ["HTTP_X_FORWARDED_PROTO"] = scheme
        prefix = outermost(environ.get("HTTP_X_FORWARDED_PREFIX", "")).rstrip("/")
        if _VALID_PROXY_PREFIX_PATTERN.fullmatch(prefix):
            environ["SCRIPT_NAME"] = prefix
            path = environ.get("PATH_INFO", "")
            # Strip X-Forwarded-Prefix from the path if the proxy left it there. Never strip it from
            # a portal path, or a forged header could reach routes outside the portal.
            if (
                is_path_under(path, prefix)
                and not is_path_under(path, PORTAL_PATH)
                and not any(is_path_under(rule.rule, prefix) for rule in app.url_map.iter_rules())
            ):
                environ["PATH_INFO"] = path.removeprefix(prefix) or "/"
        return inner(environ, start_response)

    app.wsgi_app = apply_forwarded_prefix  # type: ignore[method-assign]


def client_socket() -> socket.socket | None:
    """Return the socket of this request, or None if the server does not expose it.

    WSGI has no standard key for the socket and gunicorn's is undocumented, so callers must work
    without it. They use it only to free a thread early when a client is silent or gone.
    """
    sock = request.environ.get("gunicorn.socket")
    return sock if isinstance(sock, socket.socket) else None

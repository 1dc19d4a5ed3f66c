"""No other site may make a logged-in browser change anything."""

from __future__ import annotations

import re
import socket
from collections.abc import Iterable
from typing import Final
from urllib.parse import urlsplit
from wsgiref.types import StartResponse, WSGIEnvironment

from flask import Flask, Response, request
from flask.sessions import SecureCookieSessionInterface
from flask_wtf.csrf import CSRFError, CSRFProtect
from werkzeug.exceptions import Forbidden, SecurityError
from werkzeug.middleware.proxy_fix import ProxyFix
from werkzeug.sansio.utils import host_is_trusted

from fencepost.dashboard.errors import answer
from fencepost.dashboard.runtime import SESSION_SECONDS, cookie_name, cookie_path, is_below

csrf = CSRFProtect()

_SAFE_METHODS: Final = frozenset({"GET", "HEAD", "OPTIONS"})
_OWN: Final = frozenset({"same-origin", "none"})


class FormCookie(SecureCookieSessionInterface):
    """The signed cookie that the form token is checked against; it says nothing of the login.

    Behind TLS its name starts with ``__Host-``, which binds it to this host; on plain
    http, which browsers do not let set such a cookie, it has a plain name.
    """

    def get_cookie_name(self, app: Flask) -> str:  # noqa: ARG002  # Flask calls it so
        """Name it after the scheme of the request."""
        return cookie_name("fencepost_form")

    def get_cookie_secure(self, app: Flask) -> bool:  # noqa: ARG002  # likewise
        """Keep it off plain http where there is TLS."""
        return request.is_secure

    def get_cookie_path(self, app: Flask) -> str:  # noqa: ARG002  # Flask passes it
        """Limit it to the dashboard's path."""
        return cookie_path()


def protect_forms(app: Flask) -> None:
    """Check the origin and then the token of every request that changes something."""
    app.session_interface = FormCookie()
    app.config.update(
        SESSION_COOKIE_SAMESITE="Lax",
        SESSION_COOKIE_HTTPONLY=True,
        WTF_CSRF_TIME_LIMIT=SESSION_SECONDS,  # a login lasts no longer
        WTF_CSRF_SSL_STRICT=False,  # the origin check below is stricter and needs no Referer
    )
    app.before_request(refuse_foreign_origins)
    csrf.init_app(app)
    app.register_error_handler(CSRFError, _refuse_token)


def refuse_foreign_origins() -> None:
    """Refuse a change that a page of another site asks for.

    Browsers say where a request comes from; what says nothing is no browser, has
    no cookie of ours, and needs the token all the same.

    Raises:
        Forbidden: the request comes from elsewhere, or hides where it comes from.
    """
    if request.method in _SAFE_METHODS or request.blueprint == "api":
        return  # the API takes tokens and ignores cookies: there is nothing to abuse
    site = request.headers.get("Sec-Fetch-Site")
    origin = request.headers.get("Origin")
    if site is not None and site not in _OWN:
        raise Forbidden("This came from another site.")
    if origin is not None and not _is_ours(origin):
        raise Forbidden("This came from another site.")


def _is_ours(origin: str) -> bool:
    found, ours = urlsplit(origin), urlsplit(request.host_url)
    return (found.scheme, found.netloc) == (ours.scheme, ours.netloc)


def _refuse_token(_error: CSRFError) -> Response:
    return answer(403, "This form is out of date. Load the page again and repeat what you did.")


# Headers that every answer carries: what a browser may load, keep and frame.

CONTENT_SECURITY_POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:;"
    " connect-src 'self'; font-src 'self'; form-action 'self'; base-uri 'none';"
    " frame-ancestors 'none'"
)
"""Nothing inline, nothing from elsewhere, and no exception to it."""


def add_headers(app: Flask) -> None:
    """Add the headers to every answer, errors included."""
    app.after_request(_protect)


def _protect(response: Response) -> Response:
    response.headers["Content-Security-Policy"] = CONTENT_SECURITY_POLICY
    response.headers["X-Content-Type-Options"] = "nosniff"
    response.headers["Referrer-Policy"] = "same-origin"
    response.headers["X-Robots-Tag"] = "noindex"
    if request.is_secure:
        # On plain http browsers pass over it, and complain of it on every page.
        response.headers["Cross-Origin-Opener-Policy"] = "same-origin"
        response.headers["Strict-Transport-Security"] = "max-age=31536000"
    # Pages show what only their reader may see. Fragments and static files say otherwise.
    response.headers.setdefault("Cache-Control", "no-store")
    return response


# How requests reach the dashboard: host names, reverse proxies and the connection.

_PREFIX: Final = re.compile(r"(/(?!\.\.?(/|$))[\w.~:@+=-]+)+", re.ASCII)
"""A path that needs no quoting in a link or a cookie, and cannot name another site."""


def check_hosts(app: Flask, trusted: tuple[str, ...]) -> None:
    """Refuse requests for any other host before anything looks at them.

    Flask's TRUSTED_HOSTS compares names up to their first colon, which no IPv6 address survives.

    Args:
        app: has no other check of the host yet.
        trusted: names, IPv6 addresses in brackets; one that begins with a dot means its subdomains.
    """
    addresses = {name.lower() for name in trusted if name.startswith("[")}
    names = [name for name in trusted if not name.startswith("[")]

    @app.before_request
    def check() -> None:
        host = request.host
        is_address = f"[{urlsplit(f'//{host}').hostname}]" in addresses
        # Werkzeug takes an empty list for "any host".
        if not is_address and not (names and host_is_trusted(host, names)):
            raise SecurityError(f"host {host!r} is not trusted")


def trust_proxies(app: Flask, hops: int) -> None:
    """Take the client's address, scheme, host and path prefix from ``X-Forwarded-*`` headers.

    ProxyFix could read the prefix too, but it accepts any value, and a proxy that does not set
    the header passes on the client's.
    """
    inner = ProxyFix(app.wsgi_app, x_for=hops, x_proto=hops, x_host=hops)

    def with_prefix(environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        # Of several proxies, usually only one sets it.
        trusted = environ.get("HTTP_X_FORWARDED_PREFIX", "").split(",")[-hops:]
        prefix = trusted[0].strip().rstrip("/")
        if _PREFIX.fullmatch(prefix):
            environ["SCRIPT_NAME"] = prefix
            path = environ.get("PATH_INFO", "")
            # Some proxies leave the prefix in the path.
            if is_below(path, prefix) and not any(
                is_below(rule.rule, prefix) for rule in app.url_map.iter_rules()
            ):
                environ["PATH_INFO"] = path.removeprefix(prefix) or "/"
        return inner(environ, start_response)

    app.wsgi_app = with_prefix  # type: ignore[method-assign]


def client_socket() -> socket.socket | None:
    """Return the socket of this request, or None if the server does not expose it.

    WSGI has no way to ask for it and gunicorn's is undocumented, so callers must work without it.
    They use it only to free a thread early when a client is silent or gone.
    """
    found = request.environ.get("gunicorn.socket")
    return found if isinstance(found, socket.socket) else None

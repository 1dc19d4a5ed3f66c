"""How requests reach the dashboard: host names, reverse proxies and the connection."""

from __future__ import annotations

import re
import socket
from collections.abc import Iterable
from typing import Final
from urllib.parse import urlsplit
from wsgiref.types import StartResponse, WSGIEnvironment

from flask import Flask, request
from werkzeug.exceptions import SecurityError
from werkzeug.middleware.proxy_fix import ProxyFix
from werkzeug.sansio.utils import host_is_trusted

_PREFIX: Final = re.compile(r"(/(?!\.\.?(/|$))[\w.~:@+=-]+)+", re.ASCII)
"""A path that needs no quoting in a link or a cookie, and cannot name another site."""


def init_app(app: Flask, trusted: tuple[str, ...]) -> None:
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


def is_below(path: str, prefix: str) -> bool:
    """Return whether ``path`` is ``prefix`` or a path under it."""
    return f"{path}/".startswith(f"{prefix}/")


def client_socket() -> socket.socket | None:
    """Return the socket of this request, or None if the server does not expose it.

    WSGI has no way to ask for it and gunicorn's is undocumented, so callers must work without it.
    They use it only to free a thread early when a client is silent or gone.
    """
    found = request.environ.get("gunicorn.socket")
    return found if isinstance(found, socket.socket) else None

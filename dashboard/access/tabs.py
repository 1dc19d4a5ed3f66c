"""The address of each portal login, so that the page decides who acts, not the latest login.

A login's pages are below ``/portal/s/<key>``, and its cookie is limited to that path. The key is a
hash of the cookie, so an address takes no other login. A second cookie, for all of ``/portal``,
repeats the latest login, to which addresses without a key belong.
"""

from __future__ import annotations

import hashlib
import re
from typing import Final
from wsgiref.types import WSGIEnvironment

from flask import request
from werkzeug.http import parse_cookie

from fencepost.dashboard.runtime import IN_PORTAL, PORTAL, portal_root

_COOKIE: Final = "fencepost.portal_cookie"  # in the WSGI environment
_IS_KEYLESS: Final = "fencepost.portal_keyless"
_KEY_LENGTH: Final = 16
_KEY: Final = re.compile(rf"/s/[0-9a-f]{{{_KEY_LENGTH}}}(?=[/?#]|\Z)")
_LINKS: Final = re.compile("/login/.")  # they lead to a new login, so they belong to none


def mount(environ: WSGIEnvironment, cookie_prefix: str) -> WSGIEnvironment:
    """Return the environment of a request for the portal, in which ``url_for`` keeps the login."""
    root = environ.get("SCRIPT_NAME", "") + PORTAL
    key, path = _split(environ["PATH_INFO"].removeprefix(PORTAL))
    prefix = "__Secure-" if environ["wsgi.url_scheme"] == "https" else ""
    cookies = parse_cookie(environ).getlist(f"{prefix}{cookie_prefix}session")
    cookie = next((each for each in cookies if each and key in {"", _key(each)}), None)
    is_keyless = not key and cookie is not None and not _LINKS.match(path)
    return environ | {
        IN_PORTAL: root,
        _COOKIE: cookie,
        _IS_KEYLESS: is_keyless,
        "SCRIPT_NAME": root + (_key(cookie) if cookie and is_keyless else key),
        "PATH_INFO": path or "/",
    }


def cookie() -> str | None:
    """Return the session cookie that belongs to this request's address."""
    found: str | None = request.environ[_COOKIE]
    return found


def is_keyless() -> bool:
    """Return whether the address names no login, and the latest one was taken."""
    return bool(request.environ.get(_IS_KEYLESS))


def root_of(session_cookie: str) -> str:
    """Return the path below which a login's pages are."""
    return portal_root() + _key(session_cookie)


def move(url: str, session_cookie: str) -> str:
    """Return the address of a page of the portal, with any login or none, for this login."""
    return root_of(session_cookie) + _split(url.removeprefix(portal_root()))[1]


def form_token() -> str | None:
    """Return the CSRF token of this request's login, which other logins leave valid."""
    found = cookie()
    return form_token_of(found) if found and request.script_root != portal_root() else None


def form_token_of(session_cookie: str) -> str:
    """Return the CSRF token of a login."""
    return _hash("form", session_cookie)


def _split(path: str) -> tuple[str, str]:
    found = _KEY.match(path)
    return (found[0], path[found.end() :]) if found else ("", path)


def _key(session_cookie: str) -> str:
    return f"/s/{_hash('address', session_cookie)[:_KEY_LENGTH]}"


def _hash(purpose: str, session_cookie: str) -> str:
    return hashlib.sha256(f"{purpose} {session_cookie}".encode(errors="replace")).hexdigest()

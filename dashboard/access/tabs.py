"""Gives each portal login its own URL prefix, so that browser tabs can hold different logins.

A login's pages are below ``/portal/s/<key>``, and its cookie is limited to that path. The key is a
hash of the cookie, so the URL works with no other login. A second cookie, for all of ``/portal``,
holds the latest login, which serves URLs without a key.
"""

import hashlib
import re
from typing import Final
from wsgiref.types import WSGIEnvironment

from flask import request
from werkzeug.http import parse_cookie

from fencepost.dashboard.runtime import PORTAL_PATH, PORTAL_ROOT_ENVIRON_KEY, portal_root_path

# Under this key, the WSGI environment holds the cookie of the portal login that the URL selects.
_SESSION_COOKIE_ENVIRON_KEY: Final = "fencepost.portal_cookie"
_NO_SESSION_PREFIX_ENVIRON_KEY: Final = "fencepost.portal_keyless"
_URL_PREFIX_HASH_LENGTH: Final = 16
_SESSION_URL_PREFIX_PATTERN: Final = re.compile(
    rf"/s/[0-9a-f]{{{_URL_PREFIX_HASH_LENGTH}}}(?=[/?#]|\Z)"
)
# A login link starts a new login, so its URL does not get the /s/<key> prefix of an existing login.
_LOGIN_LINK_PATH: Final = re.compile("/login/.")


def mount_session_url_prefix(environ: WSGIEnvironment, cookie_prefix: str) -> WSGIEnvironment:
    """Return a portal request's WSGI environment, with the login's prefix in ``SCRIPT_NAME``."""
    root = environ.get("SCRIPT_NAME", "") + PORTAL_PATH
    key, path = _split_session_url_prefix(environ["PATH_INFO"].removeprefix(PORTAL_PATH))
    prefix = "__Secure-" if environ["wsgi.url_scheme"] == "https" else ""
    cookies = parse_cookie(environ).getlist(f"{prefix}{cookie_prefix}session")
    cookie = next(
        (each for each in cookies if each and key in {"", _session_path_segment(each)}), None
    )
    is_keyless = not key and cookie is not None and not _LOGIN_LINK_PATH.match(path)
    login_prefix = _session_path_segment(cookie) if cookie and is_keyless else key
    return environ | {
        PORTAL_ROOT_ENVIRON_KEY: root,
        _SESSION_COOKIE_ENVIRON_KEY: cookie,
        _NO_SESSION_PREFIX_ENVIRON_KEY: is_keyless,
        "SCRIPT_NAME": root + login_prefix,
        "PATH_INFO": path or "/",
    }


def current_tab_session_cookie() -> str | None:
    """Return the session cookie that matches the key in this request's URL."""
    cookie: str | None = request.environ[_SESSION_COOKIE_ENVIRON_KEY]
    return cookie


def lacks_session_url_prefix() -> bool:
    """Return whether the URL has no login key, so that the browser's latest login is used."""
    return bool(request.environ.get(_NO_SESSION_PREFIX_ENVIRON_KEY))


def session_root_path(session_cookie: str) -> str:
    """Return the URL prefix of a login's pages."""
    return portal_root_path() + _session_path_segment(session_cookie)


def with_session_url_prefix(url: str, session_cookie: str) -> str:
    """Rewrite a portal URL, with or without a login key, to use this session's key."""
    root = session_root_path(session_cookie)
    _, path = _split_session_url_prefix(url.removeprefix(portal_root_path()))
    return root + path


def current_csrf_token() -> str | None:
    """Return the CSRF token of this request's login. Logins in other tabs do not invalidate it."""
    cookie = current_tab_session_cookie()
    return (
        csrf_token_of_session(cookie)
        if cookie and request.script_root != portal_root_path()
        else None
    )


def csrf_token_of_session(session_cookie: str) -> str:
    """Return the CSRF token of a login."""
    return _hash_session_cookie("form", session_cookie)


def _split_session_url_prefix(path: str) -> tuple[str, str]:
    match = _SESSION_URL_PREFIX_PATTERN.match(path)
    return (match[0], path[match.end() :]) if match else ("", path)


def _session_path_segment(session_cookie: str) -> str:
    return f"/s/{_hash_session_cookie('address', session_cookie)[:_URL_PREFIX_HASH_LENGTH]}"


def _hash_session_cookie(purpose: str, session_cookie: str) -> str:
    return hashlib.sha256(f"{purpose} {session_cookie}".encode(errors="replace")).hexdigest()

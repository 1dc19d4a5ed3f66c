"""The cookies of logins: sessions, the portal's frames, single sign-on and known devices."""

import secrets
from collections.abc import Mapping
from typing import Any, Final
from urllib.parse import quote
from uuid import UUID

from flask import current_app, g, request, session
from itsdangerous import BadData, URLSafeSerializer, URLSafeTimedSerializer
from werkzeug.wrappers import Response

from fencepost.access.identities import SESSION_LIFETIME_SECONDS
from fencepost.dashboard.access import tabs
from fencepost.dashboard.context import ctx
from fencepost.dashboard.runtime import (
    is_portal_request,
    login_cookie_attributes,
    prefixed_cookie_name,
)
from fencepost.operations.logins import Browser
from fencepost.settings.values import is_url_in_origins
from fencepost.store.access.logins import HttpClientInfo, RememberedDevice

_SESSION_COOKIE_NAME: Final = "session"
_RETURN_URL_COOKIE_TTL_SECONDS: Final = 2 * SESSION_LIFETIME_SECONDS
_KNOWN_DEVICE_COOKIE_NAME: Final = "device"
_DEVICE_COOKIE_TTL_SECONDS: Final = 365 * 24 * 3600
_PROBE_COOKIE_NAME: Final = "probe"
_PROBE_COOKIE_TTL_SECONDS: Final = 10 * 60
_SSO_COOKIE_NAME: Final = "sso"
_SSO_COOKIE_TTL_SECONDS: Final = 15 * 60
_MAX_SSO_COOKIE_BYTES: Final = 3000  # browsers drop a cookie above 4 kB


def read_session_cookie() -> str | None:
    """Return this request's session cookie. In the portal, the key in the URL selects it."""
    if is_portal_request():
        return tabs.current_tab_session_cookie()
    return request.cookies.get(prefixed_cookie_name(_SESSION_COOKIE_NAME))


def read_browser() -> Browser:
    """Return what a login needs to know of this request."""
    client = HttpClientInfo(request.remote_addr, request.headers.get("User-Agent"))
    return Browser(client, _read_known_device_cookie(), read_session_cookie())


def begin_session(
    response: Response, token: str, tenant: str | None = None, role: str | None = None
) -> None:
    """Set the new session cookie, and invalidate the CSRF token in pages of other logins."""
    rights = {"tenant": tenant, "role": role}
    has_same_rights = tenant is not None and rights.items() <= session.items()
    if not has_same_rights:
        session.clear()
    if tenant is not None:
        session.update(rights)
        path = tabs.session_root_path(token)
        _set_cookie(response, _SESSION_COOKIE_NAME, token, SESSION_LIFETIME_SECONDS, path=path)
    _set_cookie(response, _SESSION_COOKIE_NAME, token, SESSION_LIFETIME_SECONDS)


def delete_session_cookies(response: Response) -> None:
    """Delete the session's cookies, and leave those of the portal's other logins."""
    name = prefixed_cookie_name(_SESSION_COOKIE_NAME)
    options = login_cookie_attributes()
    if is_portal_request():
        own: dict[str, Any] = options | {"path": request.script_root}
        response.delete_cookie(name, httponly=True, **own)
        if set(request.cookies.getlist(name)) != {read_session_cookie()}:
            return  # the cookie for all of /portal holds another tab's login, so keep it
    session.clear()
    response.delete_cookie(name, httponly=True, **options)


def set_portal_return_cookie(response: Response, token: str, return_url: str) -> None:
    """Store a portal link's ``return_url`` in a cookie, for the "session ended" page."""
    path = tabs.session_root_path(token)
    _set_cookie(response, "return", return_url, _RETURN_URL_COOKIE_TTL_SECONDS, path=path)


def portal_return_url() -> str | None:
    """Return the URL of the portal's link back to the host application, if any."""
    guest = g.actor.guest if "actor" in g else None
    url = guest.return_url if guest else request.cookies.get(prefixed_cookie_name("return"))
    return url if url and is_url_in_origins(url, ctx.settings.portal_origins) else None


def set_probe_cookie(response: Response) -> None:
    """Set a test cookie on this login link's path, to detect whether a frame can store cookies.

    In a cross-site frame, WebKit sends cookies that earlier tabs set, but stores no new ones.
    """
    _set_cookie(
        response, _PROBE_COOKIE_NAME, "1", _PROBE_COOKIE_TTL_SECONDS, path=current_page_path()
    )


def browser_rejected_test_cookie() -> bool:
    """Return whether the form's page set a test cookie that the browser did not send back."""
    return (
        "probe" in request.form and prefixed_cookie_name(_PROBE_COOKIE_NAME) not in request.cookies
    )


def current_page_path() -> str:
    """Return the path of this request, as a browser matches it against a cookie's."""
    return request.script_root + quote(request.path, safe="/*")


def _set_cookie(
    response: Response, name: str, value: str, max_age: int, **extra_options: str
) -> None:
    options: dict[str, Any] = login_cookie_attributes() | extra_options
    response.set_cookie(
        prefixed_cookie_name(name), value, max_age=max_age, httponly=True, **options
    )


# Single sign-on. A signed cookie holds the logins that this browser has begun, one for each tab.


def pending_sso_logins() -> dict[str, list[str]]:
    """Return this browser's unfinished single sign-on logins by OAuth ``state``, oldest first."""
    cookie = request.cookies.get(prefixed_cookie_name(_SSO_COOKIE_NAME), "")
    try:
        return dict(_sso_cookie_signer().loads(cookie, max_age=_SSO_COOKIE_TTL_SECONDS))
    except BadData:
        return {}


def store_pending_sso_logins(response: Response, pending: Mapping[str, list[str]]) -> None:
    """Store as many of the newest logins as fit into the cookie."""
    newest_logins = list(pending.items())
    while len(value := _sso_cookie_signer().dumps(newest_logins)) > _MAX_SSO_COOKIE_BYTES:
        del newest_logins[0]
    max_age = _SSO_COOKIE_TTL_SECONDS if newest_logins else 0
    _set_cookie(response, _SSO_COOKIE_NAME, value, max_age)


def _sso_cookie_signer() -> URLSafeTimedSerializer:
    return URLSafeTimedSerializer(current_app.secret_key or "", salt="sso")


# Known devices. A signed cookie identifies a browser that a user has logged in from before, so that
# failed logins by others do not throttle it. The cookie itself grants no access.


def _read_known_device_cookie() -> RememberedDevice | None:
    """Return the device in this request's cookie, or None if that is missing or invalid."""
    try:
        user_id, id_ = _device_cookie_signer().loads(
            request.cookies.get(prefixed_cookie_name(_KNOWN_DEVICE_COOKIE_NAME), "")
        )
        return RememberedDevice(UUID(user_id), str(id_))
    except BadData, TypeError, ValueError:
        return None


def remember_device(response: Response, user_id: UUID) -> None:
    """Mark this browser as a known device of the user."""
    device = _read_known_device_cookie()
    id_ = device.id if device and device.user_id == user_id else secrets.token_urlsafe(16)
    value = str(_device_cookie_signer().dumps([str(user_id), id_]))
    _set_cookie(response, _KNOWN_DEVICE_COOKIE_NAME, value, _DEVICE_COOKIE_TTL_SECONDS)


def _device_cookie_signer() -> URLSafeSerializer:
    return URLSafeSerializer(current_app.secret_key or "", salt="device")

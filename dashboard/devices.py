"""The browsers that people have logged in from before: others who guess a name do not slow these.

The cookie opens nothing. It is signed, and says whose browser it is and which one.
"""

from __future__ import annotations

import secrets
from typing import Final
from uuid import UUID

from flask import current_app, request
from itsdangerous import BadData, URLSafeSerializer
from werkzeug.wrappers import Response

from dashboard.csrf import cookie_name, cookie_path
from fencepost.store.logins import Device
from fencepost.store.sessions import Client

_COOKIE: Final = "fencepost_device"
_SECONDS: Final = 365 * 24 * 3600


def client() -> Client:
    """Say where this request comes from."""
    return Client(request.remote_addr, request.headers.get("User-Agent"))


def known_device() -> Device | None:
    """Read the browser's cookie; None: nobody logged in there, or it is none of ours."""
    try:
        user_id, id_ = _signer().loads(request.cookies.get(cookie_name(_COOKIE), ""))
        return Device(UUID(user_id), str(id_))
    except (BadData, TypeError, ValueError):
        return None


def remember_device(response: Response, user_id: UUID) -> None:
    """Let this browser be known as one that this user logs in from."""
    known = known_device()
    id_ = known.id if known and known.user_id == user_id else secrets.token_urlsafe(16)
    response.set_cookie(
        cookie_name(_COOKIE),
        str(_signer().dumps([str(user_id), id_])),
        max_age=_SECONDS,
        path=cookie_path(),
        httponly=True,
        secure=request.is_secure,
        samesite="Lax",
    )


def _signer() -> URLSafeSerializer:
    return URLSafeSerializer(current_app.secret_key or "", salt="device")

"""Where a login leads: back to the page that asked for it, and never to another site."""

from __future__ import annotations

import posixpath
import re
from typing import Final
from urllib.parse import unquote, urlsplit

from flask import request, url_for

from dashboard.hosts import is_below

HOME: Final = "/overview"
_HIDDEN: Final = re.compile(r"[\x00-\x20\x7f]")


def safe_next(wanted: str | None, root: str = "") -> str:
    """Return a path of the dashboard below ``root``; anything doubtful leads to the overview.

    A check of the host alone is not enough: ``////evil.example`` has none, and
    Werkzeug sends it on as ``//evil.example``.
    """
    home = root + HOME
    if wanted is None or not wanted.startswith("/") or wanted[1:2] in {"/", "\\"}:
        return home
    if "\\" in wanted or _HIDDEN.search(wanted):
        return home
    try:
        parts = urlsplit(wanted)
    except ValueError:
        return home
    is_ours = is_below(posixpath.normpath(unquote(parts.path)), root)
    return home if parts.scheme or parts.netloc or not is_ours else wanted


def login_url() -> str:
    """Give the login page's address that leads back to what is asked for now.

    A region or a form is no place to come back to: then the page that shows it is.
    """
    root = request.script_root
    shown = request.headers.get("HX-Current-URL")
    if shown is not None:
        parts = urlsplit(shown)
        wanted = f"{parts.path}?{parts.query}" if parts.query else parts.path
    elif request.method == "GET":
        wanted = root + request.full_path.removesuffix("?")
    else:
        wanted = root + HOME
    found = safe_next(wanted, root)
    return url_for("session.login", next=None if found == root + HOME else found)

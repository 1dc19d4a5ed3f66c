"""The headers that say what a request is about, for all that send or show one."""

from __future__ import annotations

import string
from typing import Final
from urllib.parse import quote

from fencepost.events import tested_type

_UNQUOTED: Final = string.punctuation.replace("%", "")


def event_headers(event_type: str, tenant: str | None = None) -> tuple[tuple[str, str], ...]:
    """Return the headers for an event. ``tenant`` is given for a subscription for ``*`` alone."""
    tested = tested_type(event_type)
    headers: tuple[tuple[str, str], ...] = (("Fencepost-Event-Type", tested or event_type),)
    if tested:
        headers += (("Fencepost-Test", "true"),)
    if tenant is not None:
        headers += (("Fencepost-Tenant", quote(tenant, safe=_UNQUOTED)),)
    return headers

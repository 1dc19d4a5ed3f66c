"""The headers of a request, for the worker that sends them and for all that show them."""

from __future__ import annotations

import string
from collections.abc import Sequence
from typing import Final
from urllib.parse import quote
from uuid import UUID

from fencepost import __version__, events
from fencepost.subscriptions.options import Sending

Header = tuple[str, str]

_USER_AGENT: Final = f"Fencepost/{__version__}"
_UNQUOTED: Final = string.punctuation.replace("%", "")


def user_agent(options: Sending) -> str:
    """Return the ``User-Agent`` of a subscription's requests."""
    return options.user_agent or _USER_AGENT


def request_headers(
    options: Sending,
    *,
    content_type: str,
    event_id: str,
    event_type: str,
    delivery_id: UUID,
    attempt: int,
    token: int | str,
    signed: tuple[int, Header] | None,
    tenant: str | None = None,
    traceparent: str | None = None,
    custom: Sequence[Header] = (),
) -> tuple[Header, ...]:
    """Return all headers but ``Host``, ``Content-Length`` and ``Connection``, in their order.

    Args:
        options: the subscription's.
        content_type: that of the body as it is sent.
        event_id: the ``webhook-id``.
        event_type: as it is stored, which for a test has a prefix.
        delivery_id: the delivery's.
        attempt: its number, from 1.
        token: the lease's fencing token.
        signed: the timestamp and the signature's header, or None if the reader signs.
        tenant: the event's, only for a subscription for ``*``.
        traceparent: the event's. A custom header of that name replaces it.
        custom: the subscription's own headers.
    """
    tested = events.tested_type(event_type)
    headers = [
        ("Content-Type", content_type),
        ("User-Agent", user_agent(options)),
        ("webhook-id", event_id),
    ]
    if signed:
        headers += ("webhook-timestamp", str(signed[0])), signed[1]
    headers += (
        ("Fencepost-Delivery", str(delivery_id)),
        ("Fencepost-Attempt", str(attempt)),
        ("Fencepost-Token", str(token)),
        ("Fencepost-Event-Type", tested or event_type),
    )
    if tested:
        headers.append(("Fencepost-Test", "true"))
    if tenant is not None:
        headers.append(("Fencepost-Tenant", quote(tenant, safe=_UNQUOTED)))
    if traceparent and not any(name.lower() == events.HEADER for name, _ in custom):
        headers.append((events.HEADER, events.child_traceparent(traceparent, delivery_id, attempt)))
    return (*headers, *custom)

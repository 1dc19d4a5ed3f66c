"""What an e-mail says: tenants' news and operators' alerts, in words."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final, TypedDict
from uuid import UUID

from fencepost.deliveries import plain
from fencepost.health.alerts import Alert

_RESUME: Final = "Its events wait until you resume it."
_RENEW: Final = "Edit the endpoint to replace it."
_WORDS: Final = {
    "failing failing": ("keeps failing", "It began at {at}. {cause}"),
    "paused failing": ("was paused because it kept failing", f"{{cause}} {_RESUME}"),
    "paused gone": ("was paused", f"Your server answered 410, which asks us to stop. {_RESUME}"),
    "paused manual": ("was paused by our team", f"Contact support to learn why. {_RESUME}"),
    "certificate_expiring expiring": (
        "has a client certificate that expires soon", f"It is valid until {{at}}. {_RENEW}",
    ),
    "certificate_expiring expired": (
        "has a client certificate that has expired", f"It was valid until {{at}}. {_RENEW}",
    ),
    "recovered": ("works again", "Events that failed for good can be replayed from the event log."),
}  # fmt: skip


class Item(TypedDict):
    """One matter in a message. It has no payload, answer, secret or path of a URL."""

    title: str
    about: str
    text: str
    is_good: bool


@dataclass(frozen=True, slots=True)
class News:
    """What a tenant's contacts have not been told of an endpoint."""

    tenant: str
    contacts: Sequence[str]
    subscription_id: UUID
    name: str
    origin: str
    reason: str
    since: datetime  # or when the certificate expires


def describe(news: News, status: int | None, error: str | None, said: str | None) -> Item:
    """Put news into words, given the endpoint's last failure. ``said`` only selects a hint."""
    happened, text = _WORDS[news.reason]
    cause = f"{plain.outcome(status, error)}. {plain.hint(status, error, said)}" if error else ""
    return {
        "title": f"Your webhook endpoint {news.name} {happened}",
        "about": news.origin,
        "text": text.format(at=_minute(news.since), cause=cause).strip(),
        "is_good": news.reason == "recovered",
    }


def describe_alert(alert: Alert) -> Item:
    """Put an alert that has opened or closed into words."""
    return {
        "title": alert.summary,
        "about": str(alert.kind),
        "text": f"It began at {_minute(alert.since)}.",
        "is_good": alert.closed_at is not None,
    }


def _minute(moment: datetime) -> str:
    return f"{moment.astimezone(UTC):%Y-%m-%d %H:%M} UTC"

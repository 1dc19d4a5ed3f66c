"""Onboarding hints for a new installation: publishing a first event, and the practice receiver."""

from __future__ import annotations

from fnmatch import fnmatchcase
from typing import Final, NamedTuple
from urllib.parse import quote, urlencode
from uuid import UUID

from flask import g, request, url_for

from fencepost.dashboard.db.database import connection
from fencepost.dashboard.runtime import is_portal_request, runtime
from fencepost.events import EVERY_TENANT
from fencepost.local import practice
from fencepost.models import Subscription
from fencepost.store.configuration.event_types import list_event_types
from fencepost.store.configuration.subscriptions import get_subscription

_EXAMPLE_EVENT_TYPE: Final = "invoice.paid"


class FirstPublishUrls(NamedTuple):
    """The API URL and form URL for publishing an event that a subscription will receive."""

    api_url: str
    form_url: str


def first_publish_urls(subscription_id: UUID | None) -> FirstPublishUrls:
    """Return publishing URLs with an event type and tenant that match the subscription, if any."""
    event_type = _EXAMPLE_EVENT_TYPE
    tenant = None
    if subscription_id:
        subscription = get_subscription(connection(), subscription_id)
        event_type = _matching_event_type(subscription)
        tenant = None if subscription.tenant == EVERY_TENANT else subscription.tenant
    query = f"?{urlencode({'tenant': tenant})}" if tenant else ""
    return FirstPublishUrls(
        f"{request.url_root}api/v1/events/{quote(event_type)}{query}",
        url_for("events.new", event_type=event_type, tenant=tenant),
    )


def _matching_event_type(subscription: Subscription) -> str:
    patterns = subscription.event_types
    for name in (_EXAMPLE_EVENT_TYPE, *(each.name for each in list_event_types(connection()))):
        if any(fnmatchcase(name, pattern) for pattern in patterns):
            return name
    return patterns[0].replace("*", "example")


def offers_practice_receiver() -> bool:
    """Return whether the current user is offered the practice receiver."""
    return bool(runtime().settings.practice_port) and not is_portal_request() and not g.actor.tenant


def uses_practice_receiver(subscription: Subscription) -> bool:
    """Return whether a subscription sends to the practice receiver."""
    port = runtime().settings.practice_port
    if not offers_practice_receiver():
        return False
    return subscription.endpoint_masked == practice.receiver_url(port)


def practice_receiver_status() -> int | None:
    """Return the HTTP status that the practice receiver returns, or None if it is not running."""
    return practice.read_response_status(runtime().settings.practice_port)

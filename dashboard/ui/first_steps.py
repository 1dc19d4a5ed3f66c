"""Onboarding hints for a new installation: publishing a first event, and the practice receiver."""

from fnmatch import fnmatchcase
from typing import Final, NamedTuple
from urllib.parse import quote, urlencode
from uuid import UUID

from flask import g, request, url_for

from fencepost.dashboard.db.database import current_request_connection
from fencepost.dashboard.runtime import is_portal_request, process_services
from fencepost.events import TENANT_WILDCARD
from fencepost.local import practice
from fencepost.models import Subscription
from fencepost.store.configuration.event_types import list_event_type_summaries
from fencepost.store.configuration.subscriptions import get_subscription

_EXAMPLE_EVENT_TYPE: Final = "invoice.paid"


class ExamplePublishUrls(NamedTuple):
    """The API URL and form URL for publishing an event that a subscription will receive."""

    api_url: str
    form_url: str


def example_publish_urls(subscription_id: UUID | None) -> ExamplePublishUrls:
    """Return publishing URLs with an event type and tenant that match the subscription, if any."""
    event_type = _EXAMPLE_EVENT_TYPE
    tenant = None
    if subscription_id:
        subscription = get_subscription(current_request_connection(), subscription_id)
        event_type = _example_event_type_for(subscription)
        tenant = None if subscription.tenant == TENANT_WILDCARD else subscription.tenant
    query = f"?{urlencode({'tenant': tenant})}" if tenant else ""
    return ExamplePublishUrls(
        f"{request.url_root}api/v1/events/{quote(event_type)}{query}",
        url_for("events.new", event_type=event_type, tenant=tenant),
    )


def _example_event_type_for(subscription: Subscription) -> str:
    patterns = subscription.event_types
    for name in (
        _EXAMPLE_EVENT_TYPE,
        *(each.name for each in list_event_type_summaries(current_request_connection())),
    ):
        if any(fnmatchcase(name, pattern) for pattern in patterns):
            return name
    return patterns[0].replace("*", "example")


def is_practice_receiver_offered() -> bool:
    """Return whether the current user is offered the practice receiver."""
    return (
        bool(process_services().settings.practice_port)
        and not is_portal_request()
        and not g.actor.tenant
    )


def sends_to_practice_receiver(subscription: Subscription) -> bool:
    """Return whether a subscription sends to the practice receiver."""
    port = process_services().settings.practice_port
    if not is_practice_receiver_offered():
        return False
    return subscription.endpoint_masked == practice.receiver_url(port)


def practice_receiver_http_status() -> int | None:
    """Return the HTTP status that the practice receiver returns, or None if it is not running."""
    return practice.fetch_response_status(process_services().settings.practice_port)

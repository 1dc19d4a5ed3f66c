"""Subscriptions."""

from __future__ import annotations

from fencepost import shapes
from fencepost.deliveries.models import Subscription
from fencepost.objects.values import moment
from fencepost.subscriptions.spec import MASK


def subscription_json(found: Subscription, *, url: str | None = None) -> shapes.Subscription:
    """Show a subscription; with its whole URL where the reader may see it."""
    return {
        "id": str(found.id),
        "name": found.name,
        "url": url or found.endpoint_masked,
        "event_types": list(found.event_types),
        "signature_scheme": found.signature_scheme,
        "signature_header": found.signature_header,
        "headers": dict.fromkeys(found.header_names, MASK),
        "max_attempts": found.max_attempts,
        "backoff_base_seconds": found.backoff_base_seconds,
        "backoff_cap_seconds": found.backoff_cap_seconds,
        "retry_preset": found.retry_preset,
        "retry_statuses": list(found.retry_statuses),
        "no_retry_statuses": list(found.no_retry_statuses),
        "max_in_flight": found.max_in_flight,
        "rate_limit_per_second": found.rate_limit_per_second,
        "ordered": found.ordered,
        "state": found.state,
        "paused_reason": found.paused_reason,
        "created_at": moment(found.created_at),
        "removed_at": moment(found.removed_at),
    }


def new_secret_json(
    found: Subscription, secret: str, *, url: str | None = None
) -> shapes.SubscriptionWithSecret:
    """Show a subscription with its secret: in the answer to creation and rotation alone."""
    return {**subscription_json(found, url=url), "secret": secret}

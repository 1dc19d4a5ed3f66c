"""What an API token with the role ``customer`` may do: the same as a portal user.

Customers are denied every API route that is not listed here, so a new route is denied by default.
"""

from collections.abc import Mapping
from typing import Final

PORTAL_ROUTE_BY_API_ROUTE: Final[Mapping[str, str]] = {
    "api.list_subscriptions": "subscriptions.index",
    "api.read_subscription": "subscriptions.show",
    "api.create_subscription": "subscriptions.add",
    "api.try_subscription": "subscriptions.add",
    "api.update_subscription": "subscriptions.save_changes",
    "api.remove_subscription": "subscriptions.revoke_secrets_or_remove",
    "api.pause_subscription": "subscriptions.pause_or_resume",
    "api.resume_subscription": "subscriptions.pause_or_resume",
    "api.reveal_secret": "subscriptions.reveal_secret",
    "api.rotate_secret": "subscriptions.rotate_secret",
    "api.revoke_secret": "subscriptions.revoke_secrets_or_remove",
    "api.test_subscription": "subscriptions.send_test",
    "api.list_events": "events.index",
    "api.read_event": "events.show",
    "api.poll_events": "events.show",
    "api.list_deliveries": "events.index",
    "api.read_delivery": "deliveries.show",
    "api.read_timeline": "deliveries.show",
    "api.read_attempt": "deliveries.show_attempt",
    "api.reveal_payload": "deliveries.download_payload",
    "api.reveal_transformed_body": "deliveries.download_payload",
    "api.replay_delivery": "deliveries.replay_or_discard",
    "api.list_incidents": "incidents.index",
    "api.read_incident": "incidents.show",
    "api.send_missing": "incidents.send_missing_events",
    "api.discard_missing": "incidents.discard_missing_events",
    "api.list_replays": "replays.index",
    "api.read_replay": "replays.show",
    "api.draft_replay": "replays.new",
    "api.draft_backfill": "replays.new",
    "api.redraft_replay": "replays.redraft",
    "api.start_replay": "replays.start",
    "api.pause_replay": "replays.pause_resume_or_cancel",
    "api.resume_replay": "replays.pause_resume_or_cancel",
    "api.cancel_replay": "replays.pause_resume_or_cancel",
    "api.list_event_types": "docs.index",
    "api.read_event_type": "docs.index",
    "openapi.read_document": "docs.index",
}
"""The API routes that a customer's token may use, each mapped to the equivalent portal route."""

ACCESS_DENIED_MESSAGE: Final = "A customer's access does not include this."

"""Gives a database the demo's subscriptions, event types, history and portal links."""

from collections.abc import Callable
from typing import Any
from urllib.parse import urlsplit
from uuid import UUID

from psycopg import Connection

from fencepost.catalogue.entries import ImportFileContents
from fencepost.demo.customers import (
    DOWN_ENDPOINT,
    ENDPOINTS,
    EVENT_TYPES,
    MAX_ENDPOINTS_BY_TENANT,
    NAME_BY_TENANT,
    RETRY_SCHEDULE,
    TENANTS_WITH_PORTAL_LINKS,
    DemoEndpoint,
    SampleShopEvent,
)
from fencepost.demo.history import HistoryInputs, insert_generated_history
from fencepost.demo.receivers import ReceiverServer
from fencepost.encryption.keyring import Keyring
from fencepost.local.services import dashboard_url_from_bind
from fencepost.models import Subscription
from fencepost.settings import Settings
from fencepost.store.access.identities import make_portal_link
from fencepost.store.configuration import subscriptions as store
from fencepost.store.configuration.event_types import import_event_types, list_event_type_summaries
from fencepost.store.configuration.keys import DatabaseKeyStore
from fencepost.store.configuration.secrets import unseal_urls
from fencepost.store.configuration.tenants import update_tenant
from fencepost.store.connections import DatabaseRole
from fencepost.subscriptions.egress import EndpointEgressRules
from fencepost.subscriptions.spec import (
    SubscriptionChange,
    SubscriptionSpec,
    parse_subscription_spec,
)


def seed_database(
    connect: Callable[[DatabaseRole], Connection[Any]],
    settings: Settings,
    receivers: ReceiverServer,
    *,
    actor: str,
) -> None:
    """Write the subscriptions, the catalogue and the history."""
    keys = DatabaseKeyStore(settings, "dashboard")
    keyring = settings.endpoint_keyring(keys)
    rules = settings.endpoint_url_rules
    specs = build_subscription_specs(rules, receivers.url)
    with connect("dashboard") as conn, conn.transaction():
        ids = subscribe_receivers(conn, keyring, specs, actor=actor)
        for tenant, name in NAME_BY_TENANT.items():
            fields = {"name": name, "max_endpoints": MAX_ENDPOINTS_BY_TENANT.get(tenant)}
            update_tenant(conn, tenant, fields, actor=actor)
        seed_event_catalogue(conn, actor=actor)
    dashboard_url = dashboard_url_from_bind(settings)
    receivers.back_url = f"{dashboard_url}/incidents/latest?sub={ids[DOWN_ENDPOINT]}"
    receivers.save_port_and_down_flag()
    payload_keyring = settings.keyring(keys)
    inputs = HistoryInputs(
        ids, receivers.url, payload_keyring, keyring, settings.lease_seconds, receivers.is_down
    )
    with connect("owner") as conn:
        insert_generated_history(conn, inputs)


def make_portal_links(conn: Connection[Any], url: str, actor: str) -> dict[str, str]:
    """Return links to the portal of the dashboard at ``url``, by tenant. They last a day."""
    return {
        tenant: make_portal_link(conn, tenant, base_url=url, expires_in=86_400, actor=actor).url
        for tenant in TENANTS_WITH_PORTAL_LINKS
    }


def build_subscription_specs(
    rules: EndpointEgressRules, url: str
) -> dict[DemoEndpoint, SubscriptionSpec]:
    """Build the demo's subscriptions. Call outside a transaction: this starts the CEL evaluator."""
    specs = {}
    for endpoint in ENDPOINTS:
        fields = {
            "name": endpoint.name,
            "url": url + endpoint.url_path,
            "tenant": endpoint.tenant,
            "event_types": [endpoint.event_types],
        }
        preset = endpoint.retry_preset
        schedule = {"retry_preset": preset} if preset else RETRY_SCHEDULE
        specs[endpoint] = parse_subscription_spec(
            {**fields, **schedule, **endpoint.expressions, **endpoint.options}, rules
        )
    return specs


def subscribe_receivers(
    conn: Connection[Any],
    keyring: Keyring,
    specs: dict[DemoEndpoint, SubscriptionSpec],
    *,
    actor: str,
) -> dict[DemoEndpoint, UUID]:
    """Subscribe the receivers, or point an earlier run's subscriptions at them."""
    existing = store.list_subscriptions(conn, limit=200).rows
    urls = unseal_urls(conn, keyring, [each.id for each in existing])
    demo_subscriptions = {
        endpoint: subscription
        for subscription in existing
        if (endpoint := _find_demo_endpoint(subscription, urls.get(subscription.id, "")))
    }
    retired = [
        each
        for each in existing
        if _is_of_a_demo(each, urls.get(each.id, "")) and each not in demo_subscriptions.values()
    ]
    for subscription in retired:
        store.remove_subscription(conn, subscription.id, actor=actor)
    ids = {}
    for endpoint, spec in specs.items():
        if endpoint in demo_subscriptions:
            current = store.lock_subscription(conn, demo_subscriptions[endpoint].id)
            change = SubscriptionChange(terms=current.options, endpoint=spec.endpoint, headers=None)
            store.update_subscription(conn, keyring, current.id, change, actor=actor)
            ids[endpoint] = current.id
            continue
        ids[endpoint] = store.add_subscription(conn, keyring, spec, actor=actor)[0].id
    return ids


def _is_of_a_demo(subscription: Subscription, whole_url: str) -> bool:
    """Return whether an earlier version's demo may have made a subscription."""
    url = urlsplit(whole_url)
    path = f"/demo/{subscription.tenant}/{subscription.name}"
    return (url.hostname, url.path) == ("127.0.0.1", path)


def _find_demo_endpoint(subscription: Subscription, whole_url: str) -> DemoEndpoint | None:
    url = urlsplit(whole_url)
    address = (url.hostname, url.path, subscription.tenant)
    return next(
        (one for one in ENDPOINTS if address == ("127.0.0.1", one.url_path, one.tenant)), None
    )


def seed_event_catalogue(conn: Connection[Any], *, actor: str) -> None:
    """Add the demo's event types to the catalogue, unless it already has some."""
    if list_event_type_summaries(conn):
        return
    types = {}
    for name, (description, _) in EVENT_TYPES.items():
        example = SampleShopEvent("example", name, "1000").payload
        fields = {
            key: {"type": "integer" if isinstance(value, int) else "string"}
            for key, value in example.items()
        }
        types[name] = {
            "description": description,
            "group": f"{name.partition('.')[0].title()}s",
            "example": example,
            "schema": {"type": "object", "properties": fields, "required": list(fields)},
            "validation": "note",
        }
    import_event_types(conn, ImportFileContents(types, warnings=[]), actor=actor)

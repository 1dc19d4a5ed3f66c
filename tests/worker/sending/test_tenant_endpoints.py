"""Where tenants' endpoints may point, and what workers record for their owners to see."""

import random
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime

import psycopg
import pytest

from fencepost.errors import InvalidInputError
from fencepost.models import AttemptResult
from fencepost.producer import Producer
from fencepost.store.configuration.subscriptions import get_subscription
from fencepost.store.connections import confine_to_tenant
from fencepost.store.publishing.publish import publish_test_event
from fencepost.store.sending.workers import EndpointSlowdownCause, read_endpoint_slowdowns
from fencepost.subscriptions.spec import parse_subscription_change, parse_subscription_spec
from fencepost.worker.loop import ReconnectingDbConnection
from fencepost.worker.sending.heartbeat import RecordSlowedSubscriptionsStep
from fencepost.worker.sending.shares import SLOWDOWN_EXPIRY_SECONDS
from support.factories import make_subscription, pass_time, publish, stop_time, subscribe
from support.transports import RULES
from support.workers import SteppedWorker

INSIDE, NAMED = "http://127.0.0.1:9000", "https://receiver.test"


class Driven(SteppedWorker):
    """A worker that opens no socket to a receiver, and whose clock stands still."""

    def __init__(self, settings, link):
        self.now, self.sent = 0.0, []
        super().__init__(
            settings, link, name="a", clock=lambda: self.now, rng=random.Random(0),
            on_request=self.sent.append,
        )  # fmt: skip
        self.report = RecordSlowedSubscriptionsStep(
            link, worker_id=self.worker_id, in_flight=self.in_flight, clock=lambda: self.now
        )

    def deliver(self, status=200, *headers):
        for step in ("heartbeat", "fanout", "claim"):
            self.steps[step]()
        for lease in list(self.transport.open):
            self.transport.answer(lease, AttemptResult(status, headers=headers))
        self.steps["settle"]()
        self.report()


@pytest.fixture
def own(superuser_url):
    with psycopg.connect(superuser_url, autocommit=True) as conn:
        yield conn


@pytest.fixture
def start(settings, db_url):
    with closing(ReconnectingDbConnection(db_url, name="test")) as link:
        yield lambda **chosen: Driven(settings(db_url, tenant_allow_networks=None, **chosen), link)


def test_tenant_url_in_an_operator_only_network_is_rejected(db):
    current = get_subscription(db, make_subscription(db))
    for save in (
        lambda tenant: parse_subscription_spec(
            {"name": "a", "url": INSIDE, "tenant": tenant}, RULES
        ),
        lambda tenant: parse_subscription_change(
            {"url": INSIDE}, replace(current, tenant=tenant), RULES
        ),
        lambda tenant: parse_subscription_change({"tenant": tenant}, current, RULES),
    ):
        save(None)
        save("*")
        with pytest.raises(InvalidInputError, match="FENCEPOST_TENANT_ALLOW_NETWORKS"):
            save("acme")
    parse_subscription_change({"tenant": "acme", "url": NAMED}, current, RULES)


@pytest.mark.parametrize("url", ["https://localhost", "http://receiver.test"])
def test_url_error_for_a_tenant_reveals_no_setting_or_address(url):
    rules = replace(RULES, allow_http=False).with_safe_errors_if_bound("acme")
    with pytest.raises(InvalidInputError, match=r"^(?!.*(FENCEPOST|127))"):
        parse_subscription_spec({"name": "a", "url": url, "tenant": "acme"}, rules)


def test_assigning_a_tenant_applies_its_egress_rules_to_waiting_retries(
    own, start, endpoint_keyring
):
    for url, tenant in ((INSIDE, None), (NAMED, None), (f"{INSIDE}/all", "*")):
        subscribe(own, endpoint_keyring, url, tenant=tenant)
    publish(own, "a")
    worker = start()
    worker.deliver(503)
    assert [one.is_to_tenant for one in worker.sent] == [False] * 3
    own.execute("UPDATE webhook_subscriptions SET tenant = 'acme' WHERE tenant IS NULL")
    pass_time(own, 60)
    worker.deliver()
    sent = {one.url: one.is_to_tenant for one in worker.sent[3:]}
    assert sent == {NAMED: True, f"{INSIDE}/all": False}
    refused = own.execute(
        "SELECT current_state FROM webhook_deliveries WHERE last_error = 'invalid_url'"
    )
    assert refused.fetchall() == [("RETRIED",)]


@pytest.mark.parametrize("keep", ["failures", "none"])
def test_successful_response_is_stored_only_for_a_test_event(
    own, start, keyring, endpoint_keyring, keep
):
    sub, _ = subscribe(own, endpoint_keyring, NAMED, tenant="acme")
    with own.transaction():
        test = publish_test_event(own, sub, producer=Producer(keyring), actor="ann")
    own.execute("SELECT webhook_publish('a', '{}', tenant => 'acme', subscription => %s)", (sub,))
    worker = start(keep_responses=keep)
    worker.deliver()
    assert len(worker.sent) == 2
    query = "SELECT event_id FROM webhook_responses JOIN webhook_deliveries d ON d.id = delivery_id"
    assert own.execute(query).fetchall() == ([] if keep == "none" else [(test,)])


@pytest.mark.parametrize("end", ["success", "calm", "silence", "stop"])
def test_a_slowdown_is_shown_to_its_tenant_until_it_ends(own, start, endpoint_keyring, end):
    def answer(*reply):
        own.execute("SELECT webhook_publish('a', '{}', tenant => 'acme')")
        worker.deliver(*reply)
        return own.execute("SELECT xmin::text FROM webhook_slowdowns").fetchall()

    def seen_by(tenant):
        with own.transaction():
            confine_to_tenant(own, tenant)
            return read_endpoint_slowdowns(own, [sub]).get(sub)

    sub, _ = subscribe(own, endpoint_keyring, NAMED, tenant="acme")
    stop_time(own, datetime.now(UTC))
    worker = start()
    assert answer(503) == answer(503) != [], "written only on change"
    first = seen_by("acme")
    assert (first.share, first.error, first.status) == (1, "http_5xx", 503)
    assert seen_by("globex") is None
    answer(429, ("Retry-After", "9"))
    assert seen_by("acme") == replace(first, error="http_4xx", status=429, has_retry_after=True)
    if end == "success":
        answer(200)
    elif end == "calm":
        worker.now += SLOWDOWN_EXPIRY_SECONDS
        worker.report()
    elif end == "silence":
        own.execute("UPDATE webhook_workers SET beat_at = beat_at - interval '31 seconds'")
    else:
        worker.say_goodbye()
    assert seen_by("acme") is None


def test_upkeep_reports_slowdowns(own, start):
    sub, worker = make_subscription(own), start()
    worker.in_flight.adapt_subscription_share(
        sub, EndpointSlowdownCause("timeout", None, has_retry_after=False)
    )
    for step in ("heartbeat", "upkeep"):
        worker.steps[step]()
    assert read_endpoint_slowdowns(own, [sub])[sub].error == "timeout"

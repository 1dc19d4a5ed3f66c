"""A 410 removes a managed subscription, and leaves nothing for anybody to look at."""

import json
import random
from contextlib import closing

import psycopg
import pytest

from fencepost.health.messages import notice_to_mail_item
from fencepost.models import AttemptResult
from fencepost.producer import Producer
from fencepost.stats.figures import DAY, TimeWindow
from fencepost.store.configuration.subscriptions import pause_subscription, remove_subscription
from fencepost.store.configuration.tenants import remove_tenant
from fencepost.store.health.diagnoses import read_diagnoses_of_tenants
from fencepost.store.health.notices import claim_due_notices
from fencepost.store.history.verify import verify_database
from fencepost.store.publishing.publish import publish_test_event
from fencepost.store.statistics.outcomes import count_failures_by_cause
from fencepost.worker.loop import ReconnectingDbConnection
from fencepost.worker.sending import settle
from support.factories import pass_time, subscribe
from support.transitions import alerted, follow_alerts, roll, track
from support.workers import SteppedWorker

pytestmark = pytest.mark.slow

APP_EVENTS = {"event_types": ["fencepost.app.*"], "event_type_patterns": ["fencepost.app.%"]}


class Hook:
    """A managed subscription, and a worker with the worker's role that sends to it."""

    def __init__(self, conn, settings, link, endpoint_keyring, **columns):
        self.conn = conn
        self.id, _ = subscribe(
            conn, endpoint_keyring, "https://hooks.test", tenant="acme", managed=True, **columns
        )
        self.requests = []
        self.worker = SteppedWorker(
            settings, link, name="a", clock=lambda: 0.0, rng=random.Random(0),
            on_request=self.requests.append,
        )  # fmt: skip

    def publish(self, count=1):
        query = "SELECT webhook_publish('a.b', '{}', tenant => 'acme') FROM generate_series(1, %s)"
        self.conn.execute(query, (count,))
        self.work()

    def work(self):
        for step in ("heartbeat", "fanout", *("claim", "settle") * 6):
            self.worker.steps[step]()

    def answer(self, status):
        for lease in list(self.worker.transport.open):
            self.worker.transport.answer(lease, AttemptResult(status))
        self.worker.steps["settle"]()
        self.work()

    def value(self, query):
        return self.conn.execute(query).fetchone()[0]

    @property
    def is_removed(self):
        return self.value("SELECT removed_at IS NOT NULL FROM webhook_subscriptions")


@pytest.fixture
def make(superuser_url, db_url, settings, endpoint_keyring, monkeypatch):
    monkeypatch.setattr(settle, "EMPTY_QUEUE_TIMEOUT_SECONDS", 0)
    with (
        psycopg.connect(superuser_url, autocommit=True) as conn,
        closing(ReconnectingDbConnection(db_url, name="test", prefers_indexes=True)) as link,
    ):
        yield lambda **columns: Hook(conn, settings(db_url), link, endpoint_keyring, **columns)


@pytest.mark.parametrize("columns", [{"ordered": True}, {"max_attempts": 1, "off_when_gone": True}])
def test_a_410_removes_it_and_discards_everything_without_telling_anybody(make, columns):
    hook = make(**columns)
    db = hook.conn
    hook.publish(30)
    sent = len(hook.requests)
    hook.answer(410)
    assert (hook.is_removed, len(hook.requests)) == (True, sent)
    assert hook.value("SELECT count(discarded_at) FROM webhook_deliveries") == 30
    audited = db.execute("SELECT action, params ->> 'reason' FROM webhook_operator_actions")
    assert audited.fetchall() == [("subscription.remove", "the endpoint answered 410 Gone")]
    track(db)
    roll(db)
    for seconds in (0, 120, 7200):
        follow_alerts(db, seconds)
        assert (alerted(db), claim_due_notices(db)) == ([], [])
    assert hook.value("SELECT count(*) FROM webhook_incidents") == 0
    assert hook.value("SELECT sum(dead) FROM webhook_rollups") == 0
    assert not verify_database(db).broken


@pytest.mark.parametrize(("error", "status"), [("http_4xx", 410), ("http_5xx", 503)])
def test_a_removal_keeps_the_cause_of_failures_and_leaves_the_tenant_healthy(
    make, endpoint_keyring, error, status
):
    hook = make()
    db = hook.conn
    hook.publish()
    subscribe(db, endpoint_keyring, "https://other.test", tenant="acme")
    if status != 410:
        with db.transaction():
            remove_subscription(db, hook.id, actor="test")
    hook.answer(status)
    pass_time(db, 3600)
    hook.work()
    track(db)
    now = hook.value("SELECT fencepost_now()")
    causes, _ = count_failures_by_cause(db, TimeWindow(now - DAY, now), "acme")
    assert causes == {(error, status): 1}
    assert [each.health for each in read_diagnoses_of_tenants(db, ["acme"]).values()] == ["healthy"]
    assert not verify_database(db).broken


def test_a_410_ends_the_incident_of_earlier_failures(make):
    hook = make()
    hook.publish(2)
    hook.answer(400)
    track(hook.conn)
    assert hook.value("SELECT count(*) FROM webhook_open_incidents") == 1
    hook.publish()
    hook.answer(410)
    track(hook.conn)
    assert hook.value("SELECT settled_at IS NOT NULL FROM webhook_incidents")


def test_the_mail_about_a_pause_does_not_ask_the_customer_to_resume(make):
    hook = make()
    with hook.conn.transaction():
        pause_subscription(hook.conn, hook.id, actor="ann")
    (notice,) = claim_due_notices(hook.conn)
    assert "until we resume" in notice_to_mail_item(notice)["text"]


def test_a_410_to_a_test_changes_nothing(make, keyring):
    hook = make()
    with hook.conn.transaction():
        publish_test_event(hook.conn, hook.id, producer=Producer(keyring), actor="ann")
    hook.work()
    hook.answer(410)
    assert (len(hook.requests), hook.is_removed) == (1, False)
    assert hook.value("SELECT state FROM webhook_subscriptions") == "active"


@pytest.mark.parametrize(("status", "is_removed"), [(200, False), (410, True)])
def test_after_an_edit_the_endpoint_is_asked_again(make, status, is_removed):
    hook = make(max_attempts=1)
    hook.publish()
    hook.conn.execute("UPDATE webhook_subscriptions SET config_version = config_version + 1")
    hook.answer(410)
    assert not hook.is_removed
    pass_time(hook.conn, 61)
    hook.work()
    hook.answer(status)
    assert (len(hook.requests), hook.is_removed) == (2, is_removed)


def test_a_locked_subscription_holds_up_no_outcome_and_is_removed_later(make, superuser_url):
    hook = make()
    hook.publish()
    with psycopg.connect(superuser_url) as other:
        other.execute("SELECT FROM webhook_subscriptions FOR NO KEY UPDATE")
        hook.answer(410)
        assert hook.value("SELECT current_state FROM webhook_deliveries") == "RETRIED"
    pass_time(hook.conn, 61)
    hook.work()
    hook.answer(410)
    assert hook.is_removed


def test_the_application_hears_of_the_removal_and_of_no_dead_letter(make, endpoint_keyring):
    hook = make()
    subscribe(hook.conn, endpoint_keyring, "https://app.test", **APP_EVENTS)
    hook.work()
    hook.answer(200)
    hook.publish(3)
    hook.answer(410)
    told = [json.loads(each.body) for each in hook.requests if "app.test" in each.url]
    assert [(each["type"], each["actor"][:6]) for each in told if each["tenant"]] == [
        ("fencepost.app.endpoint.removed", "worker")
    ]


def test_a_removed_tenants_metadata_is_erased_after_the_application_is_told(make, endpoint_keyring):
    hook = make(metadata='{"zap": "7"}')
    subscribe(hook.conn, endpoint_keyring, "https://app.test", **APP_EVENTS)
    with hook.conn.transaction():
        remove_tenant(hook.conn, "acme", actor="ann")
    hook.work()
    told = [json.loads(each.body) for each in hook.requests]
    assert [each["endpoint"]["metadata"] for each in told if each["tenant"]] == [{"zap": "7"}]
    assert hook.value("SELECT metadata FROM webhook_subscriptions WHERE managed") == {}

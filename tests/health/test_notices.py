"""Customers get one notice when an endpoint is paused or keeps failing."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from fencepost.health.notices import MAX_RECIPIENT_ENDPOINTS
from fencepost.producer import Producer
from fencepost.store.configuration.subscriptions import pause_subscription, resume_subscription
from fencepost.store.health.notices import claim_due_notices
from fencepost.store.sending import fanout
from fencepost.store.sending.settlements import pause_after_410_gone
from fencepost.subscriptions.conventions import InstallationConventions
from fencepost.subscriptions.states import ChangeCause
from fencepost.worker.jobs.health import send_notices
from fencepost.worker.loop import ReconnectingDbConnection
from fencepost.worker.worker import Worker
from support.factories import make_deliveries, make_subscription, pass_time, subscribe
from support.receiver import Receiver
from support.transitions import dead_letter, deliver, fail, follow_alerts, roll, track, tracker
from support.workers import WorkerThread

HOUR = 3600
NOTICES = ["fencepost.endpoint.%"]


@pytest.fixture
def db(records):
    return records.conn


@pytest.fixture
def sub(db):
    return make_subscription(db, tenant="acme")


def due(db):
    track(db)
    with db.transaction():
        db.execute("SET LOCAL ROLE fencepost_worker")
        return [
            (one.kind, one.reason) for one in claim_due_notices(db) if one.is_published_as_event
        ]


def act(db, action, sub, **arguments):
    with db.transaction():
        action(db, sub, actor="Dana", **arguments)


def fail_at(db, sub, seconds, event_type="invoice.paid"):
    pass_time(db, seconds)
    fail(db, make_deliveries(db, sub, event_type=event_type), delay=9e6)
    roll(db)


@pytest.mark.slow
def test_pause_notice_reaches_the_tenants_other_endpoint_and_the_operator(
    db, sub, db_url, settings, endpoint_keyring
):
    with Receiver() as other, Receiver() as hook:
        subscribe(db, endpoint_keyring, other.url, tenant="acme", event_type_patterns=NOTICES)
        subscribe(db, endpoint_keyring, hook.url, event_type_patterns=NOTICES)
        act(db, pause_subscription, sub, reason="they never pay")
        with WorkerThread(Worker(settings(db_url, tenant_allow_networks="127.0.0.0/8"))):
            theirs, ours = (json.loads(each.wait_for(1)[0].body) for each in (other, hook))
    assert ours == theirs | {"tenant": "acme"}
    assert theirs == {
        "type": "fencepost.endpoint.paused",
        "id": ours["id"],
        "endpoint": {"id": str(sub), "name": "orders", "url": "http://127.0.0.1/"},
        "reason": "manual",
        "since": ours["since"],
        "summary": "Your endpoint orders was paused by our team",
    }


def test_concurrent_workers_send_one_notice_only_to_the_affected_tenant(db, sub, db_url, keyring):
    other = make_subscription(db, tenant="acme", event_type_patterns=NOTICES)
    make_subscription(db, tenant="acme", ordered=True, event_type_patterns=["a"])
    for tenant in (None, "*"):
        make_subscription(db, tenant=tenant)
    make_subscription(db, tenant="globex", event_type_patterns=NOTICES)
    ours = [make_subscription(db, tenant=tenant) for tenant in (None, "*")]
    pause_after_410_gone(db, [sub, *ours], worker_id="a")

    def step(_):
        with closing(ReconnectingDbConnection(db_url, name="test notices")) as link:
            send_notices(link, Producer(keyring), incidents=tracker(link))

    with ThreadPoolExecutor() as pool:
        list(pool.map(step, range(4)))
    step(None)  # all four may have skipped their turn because of a lock
    rows = fanout.read_outbox(db, 100)
    assert len(rows) == 2
    fanout.fan_out(db, [(row, None) for row in rows], worker_id="a")
    sent = db.execute("SELECT subscription_id, tenant FROM webhook_deliveries").fetchall()
    assert sent == [(other, "acme")]


def test_each_pause_causes_one_notice_unless_the_customer_paused(db, sub):
    pause_after_410_gone(db, [sub], worker_id="a")
    assert [due(db), due(db)] == [[("paused", "gone")], []]
    act(db, resume_subscription, sub)
    with db.transaction():
        pause_subscription(db, sub, actor="guest", cause=ChangeCause.CUSTOMER)
    assert due(db) == []
    act(db, resume_subscription, sub)
    for seconds in (0, 100, *(day * 24 * HOUR for day in range(1, 7))):
        fail_at(db, sub, seconds)
    assert [due(db), due(db)] == [[("paused", "failing")], []]


@pytest.mark.slow
def test_a_quiet_endpoint_is_reported_once_while_it_keeps_failing(db, sub):
    for seconds in (0, 2 * HOUR):
        fail_at(db, sub, seconds, "fencepost.endpoint.paused")
        follow_alerts(db, seconds)
        assert due(db) == []  # a failed notice causes no further notice
    for start in (0, 10 * HOUR):
        for hours, expected in ((3, [("failing", "failing")]), (6, [])):
            fail_at(db, sub, start + (hours - 1) * HOUR)
            fail_at(db, sub, start + hours * HOUR)
            follow_alerts(db, start + hours * HOUR)
            assert due(db) == expected
        deliver(db, make_deliveries(db, sub))
        roll(db)
        follow_alerts(db, start + 8 * HOUR)
        assert due(db) == []


def test_burst_of_dead_letters_causes_a_notice_after_ten_minutes(db, sub):
    dead_letter(db, make_deliveries(db, sub, 50), status=401)
    for seconds, expected in ((0, []), (590, []), (601, [("failing", "failing")]), (700, [])):
        pass_time(db, seconds)
        assert due(db) == expected


def test_healthy_endpoints_are_preferred_as_notice_recipients(db, sub):
    others = [
        make_subscription(db, tenant="acme", event_type_patterns=NOTICES)
        for _ in range(MAX_RECIPIENT_ENDPOINTS + 2)
    ]
    for failing in others[:2]:
        dead_letter(db, make_deliveries(db, failing, 2))
    track(db)
    pause_after_410_gone(db, [sub], worker_id="a")
    (notice,) = claim_due_notices(db)
    assert set(notice.recipients) == set(others[2:])


@pytest.mark.parametrize(
    ("header_prefix", "renamed"),
    [("Fencepost-", set()), ("X-Acme-", {"webhook.endpoint.*", "webhook.endpoint.paused"})],
)
def test_notice_goes_only_to_endpoints_that_name_it(records, db, sub, header_prefix, renamed):
    naming = {"fencepost.*", "fencepost.endpoint.*", "fencepost.endpoint.paused"}
    others = {"*", "*.paused", "invoice.paid", "fencepost.endpoint.failing", "webhook.*"}
    patterns = {
        records.subscription(each, tenant="acme", event_types=[each]).id: each
        for each in naming | others | {"webhook.endpoint.*", "webhook.endpoint.paused"}
    }
    pause_after_410_gone(db, [sub], worker_id="a")
    with db.transaction():
        db.execute("SET LOCAL ROLE fencepost_worker")
        (notice,) = claim_due_notices(db, conventions=InstallationConventions(header_prefix))
    assert {patterns[id_] for id_ in notice.recipients} == naming | renamed

"""Filters and transformations, from publishing to the request, with a worker's own steps."""

import json
import random
import time
from contextlib import closing
from dataclasses import replace
from decimal import Decimal

import psycopg
import pytest

from fencepost.encryption.keyring import Keyring
from fencepost.expressions.sandbox import Sandbox, TransformedBody
from fencepost.models import AttemptResult
from fencepost.producer import Producer
from fencepost.publish import publish
from fencepost.store.configuration import rewrapping
from fencepost.store.history.deliveries import replay_delivery
from fencepost.store.history.events import erase_event
from fencepost.store.sending import backfills, bodies, bulk, fanout, replays
from fencepost.store.sending.leases import FreeWorkerCapacity, claim_due_deliveries
from fencepost.subscriptions.options import SendingOptions
from fencepost.worker.loop import ReconnectingDbConnection
from support import factories
from support.factories import make_subscription, pass_time, subscribe, trail
from support.invariants import check
from support.transitions import LEASE, take_turn
from support.waiting import Clock
from support.workers import SteppedWorker

URL = "https://example.com/"
LARGE = 'event.type.startsWith("invoice.") && payload.total > 100'
HAS_WORK = (
    "SELECT EXISTS (SELECT FROM webhook_tenant_outbox)"
    " OR EXISTS (SELECT FROM webhook_deliveries WHERE next_attempt_at <= fencepost_now())"
)
ENDLESS = "payload.all(a, payload.all(b, payload.all(c, a + b + c >= 0)))"
PAID = '{"text": "Invoice " + payload.id + " paid"}'


@pytest.fixture
def db(superuser_url):
    with psycopg.connect(superuser_url, autocommit=True) as connection:
        yield connection


@pytest.fixture
def clock():
    return Clock()


@pytest.fixture
def worker(db_url, settings, clock):
    with closing(ReconnectingDbConnection(db_url, name="w")) as link:
        worker = SteppedWorker(
            settings(db_url),
            link,
            name="w",
            clock=clock,
            rng=random.Random(1),
            on_request=lambda _: None,
        )
        yield worker
        worker.close()


@pytest.fixture
def work(db, worker):
    """Take steps until nothing is due, answer with ``status``, and return the requests."""

    def take_steps(status=200):
        requests = []
        while db.execute(HAS_WORK).fetchone() == (True,):
            for step in ("heartbeat", "fanout", "claim", "quick_lane", "slow_lane", "claim"):
                worker.steps[step]()
            for request, _ in list(worker.transport.open.values()):
                requests.append(request)
                worker.transport.answer(request.lease, AttemptResult(status))
            if len(worker.in_flight.leases_to_renew()) > worker.in_flight.slots_used:
                worker.steps["settle"]()
        return requests

    return take_steps


@pytest.fixture
def send(db, keyring):
    latest = 0

    def clock():
        """Give each event a millisecond of its own, since ids within one are in random order."""
        nonlocal latest
        latest = max(time.time_ns(), latest + 1_000_000)
        return latest

    def publish_sealed(payload, event_type="invoice.paid", **options):
        producer = Producer(keyring, "public", "node", clock=clock)
        with db.transaction():
            return publish(db, event_type, payload, producer=producer, **options)

    return publish_sealed


@pytest.fixture
def add(db, endpoint_keyring):
    hourly = {"backoff_base_seconds": 3600, "backoff_cap_seconds": 3600}
    return lambda **columns: subscribe(db, endpoint_keyring, URL, **hourly, **columns)[0]


def edit(db, **columns):
    ((name, value),) = columns.items()
    db.execute(f"UPDATE webhook_subscriptions SET {name} = %s", [value])


def only_delivery(db):
    query = "SELECT id, current_state, dead_reason, attempt_count FROM webhook_deliveries"
    (row,) = db.execute(query)
    return row


def fan_out_unfiltered(db):
    """Fan out without evaluating filters."""
    fanout.fan_out(db, [(row, None) for row in fanout.read_outbox(db, 9)], worker_id="old")


def replay(db):
    with db.transaction():
        replay_delivery(db, only_delivery(db)[0], actor="dana")


@pytest.mark.slow
@pytest.mark.parametrize(("tenant", "owner"), [(None, None), ("acme", "acme"), ("acme", "*")])
def test_a_filter_decides_which_events_get_a_delivery(db, add, send, work, tenant, owner):
    filtered, plain = add(name="large", filter=LARGE, tenant=owner), add(tenant=owner)
    add(tenant="globex", filter="false")
    large = send({"total": 101}, tenant=tenant)
    small = send({"total": 100}, tenant=tenant)
    query = "SELECT webhook_publish_json('order.placed', '{}', tenant => %s)"
    ((in_clear,),) = db.execute(query, [tenant])
    assert len(work()) == 4
    met = db.execute("SELECT event_id, subscription_id FROM webhook_deliveries").fetchall()
    assert set(met) == {(large, filtered), (large, plain), (small, plain), (in_clear, plain)}
    assert [bodies.list_filter_rejections(db, event) for event in (large, small, in_clear)] == [
        [],
        [bodies.FilterRejection(filtered, "large", "payload.total > 100")],
        [bodies.FilterRejection(filtered, "large", 'event.type.startsWith("invoice.")')],
    ]
    db.execute("UPDATE webhook_subscriptions SET updated_at = now() - interval '1 day'")
    check(db)


def test_only_the_events_of_a_tenant_with_a_filter_are_examined(db, add, send):
    add(tenant="acme", filter=LARGE), add(tenant="globex")
    send({}, tenant="globex"), send({}, tenant="acme")
    assert [row.may_be_filtered for row in fanout.read_outbox(db, 9)] == [False, True]
    add(tenant="*", filter=LARGE)
    assert [row.may_be_filtered for row in fanout.read_outbox(db, 9)] == [True, True]


@pytest.mark.slow
def test_payloads_are_opened_only_where_a_filter_reads_them(add, send, worker, monkeypatch):
    add(tenant="plain"), add(tenant="typed", filter="event.type == 'a'")
    add(tenant="deep", filter=LARGE), add(tenant="deep", filter="has(payload.a)")
    events = [send({"total": 1}, tenant=tenant) for tenant in ("plain", "typed", "deep")]
    opened, real = [], Keyring.unseal_payload

    def open_payload(ring, blob, **context):
        opened.append(context["event_id"])
        return real(ring, blob, **context)

    monkeypatch.setattr(Keyring, "unseal_payload", open_payload)
    worker.steps["fanout"]()
    assert opened == [events[2], events[0]], "unsealed once for filters, and once for sending"


def test_without_expressions_no_process_is_started(add, send, work, monkeypatch):
    monkeypatch.delattr(Sandbox, "run_within_time_budget")
    add(), send({})
    assert len(work()) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("field", "wrong", "right", "body"),
    [
        ("filter", "payload.totl > 100", LARGE, b'{"id":"in_1","total":120}'),
        ("transform", "[payload.totl]", PAID, b'{"text":"Invoice in_1 paid"}'),
    ],
)
def test_a_failed_expression_leads_to_the_dlq_and_is_replayed(
    db, add, send, work, field, wrong, right, body
):
    add(**{field: wrong})
    send(b'{"id":"in_1","total":120}')
    assert work() == []
    id_, *dead = only_delivery(db)
    assert dead == ["DLQ", f"{field}_failed", 0]
    query = "SELECT error_message FROM webhook_delivery_attempts WHERE state = 'FAILED'"
    assert "there is no field 'totl'" in db.execute(query).fetchone()[0]
    edit(db, **{field: right})
    replay(db)
    assert [request.body for request in work()] == [body]
    assert only_delivery(db) == (id_, "DELIVERED", None, 1)
    check(db)


@pytest.mark.slow
def test_a_delivery_that_the_fan_out_did_not_filter_is_discarded_unsent(db, add, send, work):
    add(filter=LARGE)
    send({"total": 1})
    fan_out_unfiltered(db)
    assert work() == []
    id_, *dead = only_delivery(db)
    assert dead == ["DLQ", "filtered", 0]
    assert trail(db, id_)[-3:] == ["LEASED", "DISCARDED", "DLQ"]
    assert db.execute("SELECT discarded_at IS NULL FROM webhook_deliveries").fetchone() == (False,)
    check(db)


def test_a_filter_does_not_apply_to_retries_or_directly_addressed_events(db, add, send, work):
    id_ = add()
    send({})
    work(503)
    edit(db, filter="false")
    send({}, subscription=id_)
    pass_time(db, 3600)
    assert len(work()) == 2


def try_expressions(db, keyring, condition, transform, **options):
    options = {
        "event_types": ["*"],
        "tenant": None,
        "limit": bodies.DEFAULT_SAMPLE_EVENT_COUNT,
    } | options
    samples = bodies.read_recent_events_of_types(db, keyring, **options)
    return bodies.try_expressions_on_samples(
        samples, SendingOptions(filter=condition, transform=transform), owner=""
    )


def take(worker, *steps):
    for step in ("heartbeat", *steps):
        worker.steps[step]()


def states(db):
    query = "SELECT current_state, dead_reason, attempt_count FROM webhook_deliveries"
    return set(db.execute(f"{query} WHERE tenant LIKE 'slow%'"))


@pytest.mark.slow
@pytest.mark.parametrize("field", ["filter", "transform"])
def test_slow_expressions_do_not_delay_other_tenants_deliveries(db, add, send, work, worker, field):
    """The slow lane does not run until the other tenants' requests have been sent."""
    for n in range(12):
        add(tenant=f"slow{n}", **{field: ENDLESS})
        send(list(range(1000)), tenant=f"slow{n}")
    add(tenant="plain"), add(tenant="light", filter="payload[0] == 0", transform="[payload[1]]")
    send([0, 1], tenant="plain"), send([0, 1], tenant="light")
    take(worker, "fanout", "claim", "claim")
    assert [request.body for request, _ in worker.transport.open.values()] == [b"[0,1]"]
    while worker.steps["quick_lane"]() == 0:
        pass
    take(worker, "claim")
    assert [request.body for request, _ in worker.transport.open.values()] == [b"[0,1]", b"[1]"]
    assert states(db) == {("LEASED", None, 0)}
    assert len(work()) == 2
    assert states(db) == {("DLQ", f"{field}_failed", 0)}
    check(db)


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["drain", "overdue"])
def test_a_delivery_that_waits_for_its_expression_is_released(db, add, send, worker, clock, ending):
    add(tenant="slow", filter=ENDLESS), send(list(range(1000)), tenant="slow")
    take(worker, "fanout", "claim")
    clock.now += 31
    assert len(worker.in_flight.leases_to_renew()) == 1
    if ending == "drain":
        worker.begin_to_drain()
    else:
        take(worker, "quick_lane", "claim")
    take(worker, "settle")
    assert states(db) == {("RETRIED", None, 0)}
    assert worker.steps["slow_lane"]() > 0
    assert not worker.in_flight.leases_to_renew()


@pytest.mark.slow
@pytest.mark.parametrize("change", ["transform", "removal", "none"])
def test_a_subscription_change_applies_to_a_delivery_awaiting_its_transform(
    db, add, send, work, worker, clock, change
):
    add(transform="[1]"), send({})
    take(worker, "fanout", "claim")
    clock.now += 2
    if change == "transform":
        edit(db, transform="[2]")
    elif change == "removal":
        db.execute("UPDATE webhook_subscriptions SET removed_at = now()")
    take(worker, "quick_lane")
    assert list(worker.in_flight.available_capacity(9).shares.values()) == [
        1
    ]  # so long a wait halves the share
    sent = [request.body for request in work()]
    assert sent == {"transform": [b"[2]"], "none": [b"[1]"]}.get(change, [])


@pytest.mark.slow
@pytest.mark.parametrize("later", ["[payload.id]", None])
def test_a_retry_reuses_the_transformed_body_and_a_replay_rebuilds_it(
    db, add, send, work, keyring, later
):
    add(transform='"Paid: " + payload.id')
    send(b'{"id":"in_1"}')
    (first,) = work(503)
    edit(db, transform=later)
    pass_time(db, 3600)
    (second,) = work()
    for request in (first, second):
        assert request.body == b"Paid: in_1"
        assert dict(request.headers)["Content-Type"] == "text/plain; charset=utf-8"
    assert bodies.read_transformed_body(db, keyring, first.lease.delivery_id).data == first.body
    replay(db)
    (third,) = work(503)
    pass_time(db, 7200)
    (fourth,) = work()
    assert third.body == fourth.body == (b'["in_1"]' if later else b'{"id":"in_1"}')
    assert dict(fourth.headers)["Content-Type"] == "application/json"


def test_a_transformation_that_is_added_leaves_retries_as_they_were(db, add, send, work):
    add(), send({"id": "in_1"})
    (first,) = work(503)
    edit(db, transform=PAID)
    pass_time(db, 3600)
    assert [request.body for request in work()] == [first.body]


@pytest.mark.slow
def test_events_filtered_out_of_a_backfill_do_not_count_as_failures(db, add, send, work):
    for number in range(100):
        send({"total": 1 if number % 10 else 500})
    work()
    since = bulk.parse_past_time(db, "since", "-1h")
    with db.transaction():
        draft = backfills.draft_backfill(db, add(filter=LARGE), since, actor="dana")
        replays.start_replay(db, draft.id, actor="dana", confirm=100, reason="new endpoint")
    take_turn(db, draft.id, 90)
    assert len(work()) == 9
    take_turn(db, draft.id)
    counts = db.execute("SELECT paused_reason, delivered, failed, passed_on FROM webhook_replays")
    assert counts.fetchall() == [(None, 9, 0, 81)]


def test_only_the_holder_of_the_lease_stores_a_body(db, add, send, keyring):
    add(transform=PAID), send({})
    fan_out_unfiltered(db)
    (claimed,) = claim_due_deliveries(
        db, worker_id="w", lease=LEASE, room=FreeWorkerCapacity(slots=1, share=1)
    ).claimed
    id_, sent = claimed.lease.delivery_id, TransformedBody("text/plain", b"sent")
    assert bodies.store_transformed_bodies(db, keyring, [(claimed, sent)]) == ({id_}, {})
    for stale in ({"fencing_token": 0}, {"worker_id": "other"}):
        late = replace(claimed, lease=claimed.lease._replace(**stale))
        stored, _ = bodies.store_transformed_bodies(
            db, keyring, [(late, TransformedBody("text/plain", b"late"))]
        )
        assert not stored
    assert bodies.read_transformed_body(db, keyring, id_) == sent


@pytest.mark.slow
def test_a_body_that_cannot_be_stored_is_not_sent_and_holds_up_no_other(db, add, send, work):
    add(transform=PAID)
    refused = send({"id": "a"})
    send({"id": "b"})
    factories.refuse(db, "INSERT ON webhook_bodies", f"NEW.event_id = '{refused}'")
    assert [request.body for request in work()] == [b'{"text":"Invoice b paid"}']
    check(db)


@pytest.mark.slow
def test_a_body_is_sealed_rotated_and_erased_with_its_payload(
    db, add, send, work, keyring, environ
):
    add(transform=PAID)
    event = send({"id": "in_1"})
    (request,) = work()
    assert b"in_1" not in db.execute("SELECT sealed FROM webhook_bodies").fetchone()[0]
    new = Keyring.generate_key_setting().replace("key1", "key2", 1)
    (kind,) = (
        kind for kind in rewrapping.REWRAPPABLE_DATA_KINDS if kind.name == "transformed bodies"
    )
    both = Keyring.parse(f"{new},{environ()['FENCEPOST_KEYS']}")
    assert [batch.done for batch in rewrapping.rewrap_in_batches(db, both, kind)] == [1]
    assert (
        bodies.read_transformed_body(db, Keyring.parse(new), request.lease.delivery_id).data
        == request.body
    )
    with db.transaction():
        erase_event(db, event, actor="dana")
    assert bodies.read_transformed_body(db, keyring, request.lease.delivery_id) is None


def test_a_trial_run_samples_only_events_of_the_given_tenant_and_types(db, send, keyring):
    for payload in ({"total": 1}, {}, {"total": 500}, {"total": 500, "id": "in_1"}):
        send(payload, tenant="acme")
    send({}, tenant="globex"), send({}), send({}, "order.placed", tenant="acme")

    def trials(**options):
        return try_expressions(db, keyring, LARGE, PAID, **options)

    found = trials(tenant="acme", event_types=["invoice.*"])
    assert [trial.outcome for trial in found] == [
        "sent", "transform_failed", "filter_failed", "filtered"
    ]  # fmt: skip
    assert json.loads(found[0].body.data) == {"text": "Invoice in_1 paid"}
    assert found[3].message == "payload.total > 100"
    assert [len(trials(**one)) for one in ({}, {"tenant": "*"}, {"tenant": "*", "limit": 2})] == [
        1, 7, 2
    ]  # fmt: skip


def test_a_trial_run_stops_at_its_timeout(db, send, keyring, monkeypatch):
    monkeypatch.setattr(bodies, "TRIAL_RUN_TIMEOUT_SECONDS", 0)
    send({}), send({})
    trials = try_expressions(db, keyring, "true", None)
    assert [trial.outcome for trial in trials] == ["sent", "not_tried"]


def test_keeps_bodies_stays_set_after_the_transform_is_removed(superuser):
    make_subscription(superuser, transform="slack")
    edit(superuser, transform=None)
    assert superuser.execute("SELECT keeps_bodies FROM webhook_subscriptions").fetchone() == (True,)


def test_max_in_flight_of_zero_violates_a_check_constraint(superuser):
    with pytest.raises(psycopg.errors.CheckViolation):
        make_subscription(superuser, max_in_flight=0)


def test_filter_that_compares_a_decimal_with_a_number_leaves_a_dead_letter_with_advice(
    db, add, send, work
):
    add(filter="payload.amount == 0")
    send({"amount": Decimal("0.00")})
    assert work() == []
    assert only_delivery(db)[1] == "DLQ"
    messages = db.execute("SELECT error_message FROM webhook_delivery_attempts").fetchall()
    assert "convert the text with double()" in str(messages)
    edit(db, filter="double(payload.amount) == 0")
    replay(db)
    assert [request.body for request in work()] == [b'{"amount":"0.00"}']
